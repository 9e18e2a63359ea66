use crate::db::{Consumer, ConsumerId};
use crate::failure::{Failure, FailureKind};
use crate::keys::layout::{InboxLayout, split};

/// The identity that a consumer declares at startup.
#[derive(Clone, Copy, Debug)]
pub struct Registration<'a> {
    pub name: &'a str,
    /// The key definition from the handler's attribute.
    pub key_definition: &'a str,
    /// The path of its handler.
    pub handler: &'a str,
    /// Its Kafka group.
    pub group: Option<&'a str>,
    /// The topics it reads; empty for other sources.
    pub topics: &'a [&'a str],
    /// The consumers of its worker, whose groups may be about to change too.
    pub beside: &'a [&'a str],
}

/// The result of comparing a registration with the registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegistrationStatus {
    /// The consumer is registered and unchanged.
    Known(ConsumerId),
    /// The consumer is registered, but a deploy changed its handler, group or topics.
    Changed(ConsumerId),
    /// No consumer has this name.
    New,
}

/// Returns the highest id plus one. A database sequence would use up an id on every start.
pub(crate) fn next_id(consumers: &[Consumer]) -> Result<ConsumerId, Failure> {
    let highest = consumers.iter().map(|consumer| consumer.id.0).max().unwrap_or(0);
    highest.checked_add(1).map(ConsumerId).ok_or_else(|| {
        Failure::new(FailureKind::Configuration, "the inbox has reached its limit of 32767 consumers")
    })
}

impl Registration<'_> {
    pub(crate) fn evaluate(&self, consumers: &[Consumer]) -> Result<RegistrationStatus, Failure> {
        let Some(known) = consumers.iter().find(|consumer| consumer.name == self.name) else {
            return match consumers.iter().find(|consumer| consumer.has_had(self.handler)) {
                Some(old) => Err(self.refuse_new_name(old)),
                None => self.check_group(consumers).map(|()| RegistrationStatus::New),
            };
        };
        if known.key_definition != self.key_definition {
            return Err(self.refuse_key(known));
        }
        if self.is_another_owner(known) {
            return Err(self.refuse_owner(known));
        }
        self.check_group(consumers)?;
        let is_recorded = self.group.is_none() || !known.is_renamed;
        let same = known.handler == self.handler
            && self.has_topics_of(known)
            && self.has_group_of(known)
            && is_recorded;
        Ok(if same { RegistrationStatus::Known(known.id) } else { RegistrationStatus::Changed(known.id) })
    }

    /// Refuses a group in which another consumer reads one of the topics.
    fn check_group(&self, consumers: &[Consumer]) -> Result<(), Failure> {
        let Some(group) = self.group else { return Ok(()) };
        let is_member = |other: &&Consumer| {
            other.name != self.name
                && !self.beside.contains(&&*other.name)
                && other.group.as_deref() == Some(group)
        };
        for other in consumers.iter().filter(is_member) {
            if let Some(topic) = other.topics.iter().find(|topic| self.topics.contains(&topic.as_str())) {
                let text = format!(
                    "{}. If `{}` is retired, run `handstamp consumers release {}`",
                    shared_group([self.name, &other.name], group, topic),
                    other.name,
                    in_shell(&other.name)
                );
                return Err(Failure::new(FailureKind::Configuration, text));
            }
        }
        Ok(())
    }

    /// Returns whether a different handler owns the name. A deploy may move the handler or change its topics or group,
    /// but rarely does both at once.
    fn is_another_owner(&self, known: &Consumer) -> bool {
        let disjoint = !self.topics.is_empty() && !known.topics.is_empty() && !self.shares_topic_with(known);
        // A rename changes the default group too.
        let has_moved =
            disjoint || !(self.has_group_of(known) || known.is_renamed || self.is_preview_of(known));
        !known.handler.is_empty() && known.handler != self.handler && has_moved
    }

    /// Returns whether the same module runs it with only another group prefix, as on a copy of the database.
    fn is_preview_of(&self, known: &Consumer) -> bool {
        let (Some(wanted), Some(group)) = (self.group, known.group.as_deref()) else { return false };
        let is_prefixed =
            wanted.ends_with(group) || [wanted, group].iter().all(|group| group.ends_with(self.name));
        is_prefixed && module(self.handler) == module(&known.handler)
    }

    fn shares_topic_with(&self, known: &Consumer) -> bool {
        known.topics.iter().any(|topic| self.topics.contains(&topic.as_str()))
    }

    /// Returns whether the topics match. A registration without topics (`apply`) matches any.
    fn has_topics_of(&self, known: &Consumer) -> bool {
        self.topics.is_empty() || known.topics == self.topics
    }

    fn has_group_of(&self, known: &Consumer) -> bool {
        match (self.group, known.group.as_deref()) {
            (Some(wanted), Some(known)) => wanted == known,
            (Some(_), None) => known.topics.is_empty(),
            (None, _) => true,
        }
    }

    fn refuse_key(&self, known: &Consumer) -> Failure {
        let Self { name, key_definition, .. } = self;
        let ((mine, wanted), (theirs, is)) = (split(key_definition), split(&known.key_definition));
        let moved = match (wanted, is) {
            _ if mine != theirs => None,
            (InboxLayout::ByDay, InboxLayout::Together) => Some(("now sets `inbox = by_day`", "--by-day")),
            (InboxLayout::Together, InboxLayout::ByDay) => {
                Some(("no longer sets `inbox = by_day`", "--one-table"))
            }
            (InboxLayout::ByDay, InboxLayout::Moving) => {
                Some(("cannot start while its keys are being moved", "--by-day"))
            }
            (_, InboxLayout::Moving) => Some(("cannot start while its keys are being moved", "--one-table")),
            _ => None,
        };
        if let Some((says, option)) = moved {
            let text = format!(
                "consumer `{name}` {says}: it would miss keys in the other table and apply redelivered \
                 messages twice. Restore the attribute, or stop its workers and move the keys: \
                 `handstamp consumers move {name} {option}`"
            );
            return Failure::new(FailureKind::Configuration, text);
        }
        let text = format!(
            "consumer `{name}` is registered with key {} but now uses {key_definition}, so redelivered \
             messages would be applied twice. Restore the old key or, if the change is intended, run \
             `handstamp consumers accept-key {name} {}`",
            known.key_definition,
            in_shell(key_definition),
        );
        Failure::new(FailureKind::Configuration, text)
    }

    fn refuse_new_name(&self, old: &Consumer) -> Failure {
        let Self { name, handler, .. } = self;
        let (current, old) = (&old.handler, &old.name);
        if current != handler {
            let text = format!(
                "handler {handler} has run as consumer `{old}`, like {current}, but now uses `{name}`. If it is the same \
                 handler, keep the old name or run `handstamp consumers rename {old} {name}`, or redelivered messages \
                 would be applied twice. If it is a new one, run `handstamp consumers release {old}`, which keeps the keys"
            );
            return Failure::new(FailureKind::Configuration, text);
        }
        let text = format!(
            "handler {handler} is registered as consumer `{old}` but now uses `{name}`, so redelivered \
             messages would be applied twice. Keep the old name, or rename the consumer with \
             `handstamp consumers rename {old} {name}`. To apply every message again, run \
             `handstamp consumers release {old}` first"
        );
        Failure::new(FailureKind::Configuration, text)
    }

    fn refuse_owner(&self, known: &Consumer) -> Failure {
        let name = self.name;
        let mine = owner(self.handler, self.group, self.topics.join(", "));
        let theirs = owner(&known.handler, known.group.as_deref(), known.topics.join(", "));
        let text = format!(
            "consumer `{name}` belongs to {theirs}, and {mine} uses the same name, so each would skip the \
             other's messages. Give one of them another name or, if the consumer has moved, run \
             `handstamp consumers release {name}`"
        );
        Failure::new(FailureKind::Configuration, text)
    }
}

fn module(handler: &str) -> Option<&str> {
    Some(handler.rsplit_once("::")?.0)
}

fn owner(handler: &str, group: Option<&str>, topics: String) -> String {
    let topics = if topics.is_empty() { "none".to_owned() } else { topics };
    format!("{handler} (group {}, topics {topics})", group.unwrap_or("none"))
}

/// Explains why two consumers cannot read one topic in one group.
pub fn shared_group([name, other]: [&str; 2], group: &str, topic: &str) -> String {
    format!(
        "consumers `{name}` and `{other}` both read topic `{topic}` in group `{group}`, where each would get only some of \
         the partitions. Remove `group_for` from one of them; its own group resumes from the database's progress"
    )
}

/// Quotes `word` as one shell argument.
pub fn in_shell(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::layout::BY_DAY;

    fn registered() -> Consumer {
        Consumer {
            id: ConsumerId(1),
            name: "wallet-credits".into(),
            key_definition: "header(\"event_id\")".into(),
            handler: "wallet::credit".into(),
            former_handler: String::new(),
            is_renamed: false,
            group: Some("wallet-credits".into()),
            topics: vec!["deposits".into()],
        }
    }

    const SAME: Registration<'_> = Registration {
        name: "wallet-credits",
        key_definition: "header(\"event_id\")",
        handler: "wallet::credit",
        group: Some("wallet-credits"),
        topics: &["deposits"],
        beside: &[],
    };

    fn refusal(registration: &Registration<'_>) -> String {
        registration.evaluate(&[registered()]).unwrap_err().to_string()
    }

    #[test]
    fn a_restart_is_known() {
        assert_eq!(SAME.evaluate(&[registered()]).unwrap(), RegistrationStatus::Known(ConsumerId(1)));
    }

    #[test]
    fn c23_a_rolling_deploy_is_not_reported() {
        let moved = Registration { handler: "wallet::deposits::credit", ..SAME };
        let more = Registration { topics: &["deposits", "refunds"], ..SAME };
        for deploy in [moved, more] {
            assert_eq!(deploy.evaluate(&[registered()]).unwrap(), RegistrationStatus::Changed(ConsumerId(1)));
        }
    }

    #[test]
    fn c23_name_conflict_reports_both_handlers() {
        let other = Registration { handler: "email::receipt", topics: &["receipts"], ..SAME };
        let text = refusal(&other);
        assert!(text.contains("wallet::credit") && text.contains("email::receipt"), "{text}");
        let other = Registration { handler: "email::receipt", group: Some("email"), ..SAME };
        assert!(refusal(&other).contains("email::receipt"));
    }

    #[test]
    fn a_preview_may_rename_the_function_but_another_service_may_not_take_the_name() {
        let preview =
            Registration { handler: "wallet::deposit", group: Some("pr-12.wallet-credits"), ..SAME };
        assert_eq!(preview.evaluate(&[registered()]).unwrap(), RegistrationStatus::Changed(ConsumerId(1)));
        assert!(
            refusal(&Registration { handler: "wallet::email::credit", ..preview }).contains("belongs to")
        );
    }

    #[test]
    fn a_rename_is_refused_after_a_move_to_a_queue() {
        let renamed = Registration { name: "credits", group: None, topics: &[], ..SAME };
        assert!(refusal(&renamed).contains("`handstamp consumers rename wallet-credits credits`"));
    }

    #[test]
    fn a_rename_is_refused_with_the_first_topic() {
        let known = Consumer { group: None, topics: vec![], ..registered() };
        let refusal = Registration { name: "credits", ..SAME }.evaluate(&[known]).unwrap_err();
        assert!(refusal.to_string().contains("`handstamp consumers rename wallet-credits credits`"));
    }

    #[test]
    fn a_rename_is_refused_if_an_old_process_registered_last() {
        let known = Consumer { former_handler: "wallet::deposits::credit".into(), ..registered() };
        let renamed =
            Registration { name: "credits", handler: "wallet::deposits::credit", topics: &[], ..SAME };
        assert!(renamed.evaluate(std::slice::from_ref(&known)).is_err());
        let released = Consumer { handler: String::new(), ..known };
        assert_eq!(renamed.evaluate(&[released]).unwrap(), RegistrationStatus::New);
    }

    #[test]
    fn released_name_can_be_reused() {
        let released = Consumer { handler: String::new(), group: None, topics: vec![], ..registered() };
        let next = Registration { handler: "email::receipt", topics: &["receipts"], ..SAME };
        assert_eq!(next.evaluate(&[released]).unwrap(), RegistrationStatus::Changed(ConsumerId(1)));
    }

    #[test]
    fn a_changed_key_is_refused_with_the_command_that_accepts_it() {
        let changed = Registration { key_definition: "json(\"/id\")", ..SAME };
        let text = refusal(&changed);
        assert!(text.contains(r#"`handstamp consumers accept-key wallet-credits 'json("/id")'`"#), "{text}");
    }

    #[test]
    fn layout_change_suggests_the_move_command() {
        let by_day = format!("{}{BY_DAY}", SAME.key_definition);
        let text = refusal(&Registration { key_definition: &by_day, ..SAME });
        assert!(text.contains("now sets `inbox = by_day`"), "{text}");
        assert!(text.contains("`handstamp consumers move wallet-credits --by-day`"), "{text}");
        let known = Consumer { key_definition: by_day, ..registered() };
        let text = SAME.evaluate(&[known]).unwrap_err().to_string();
        assert!(text.contains("`handstamp consumers move wallet-credits --one-table`"), "{text}");
    }

    #[test]
    fn a_new_name_for_a_known_handler_is_refused_with_the_command_that_renames() {
        let renamed = Registration { name: "credits", ..SAME };
        assert!(refusal(&renamed).contains("handstamp consumers rename wallet-credits credits"));
        let elsewhere = Registration { name: "credits", topics: &["refunds"], ..SAME };
        assert!(refusal(&elsewhere).contains("handstamp consumers rename wallet-credits credits"));
    }

    #[test]
    fn a_renamed_consumer_may_change_its_function_and_its_default_group() {
        let known = Consumer { name: "credits".into(), is_renamed: true, ..registered() };
        let renamed =
            Registration { name: "credits", handler: "wallet::book", group: Some("credits"), ..SAME };
        assert_eq!(renamed.evaluate(&[known]).unwrap(), RegistrationStatus::Changed(ConsumerId(1)));
    }

    const AUDIT: Registration<'_> = Registration { name: "audit", handler: "wallet::audit", ..SAME };

    #[test]
    fn a_second_consumer_of_a_topic_needs_another_group() {
        assert!(refusal(&AUDIT).contains("Remove `group_for`"));
        for allowed in [
            Registration { group: Some("audit"), ..AUDIT },
            Registration { topics: &["refunds"], ..AUDIT },
            Registration { beside: &["wallet-credits"], ..AUDIT },
        ] {
            assert_eq!(allowed.evaluate(&[registered()]).unwrap(), RegistrationStatus::New);
        }
    }

    #[test]
    fn direct_apply_keeps_topics_and_group() {
        let direct = Registration { group: None, topics: &[], ..SAME };
        assert_eq!(direct.evaluate(&[registered()]).unwrap(), RegistrationStatus::Known(ConsumerId(1)));
    }

    #[test]
    fn ids_are_consecutive() {
        assert_eq!(next_id(&[]).unwrap(), ConsumerId(1));
        assert_eq!(next_id(&[registered()]).unwrap(), ConsumerId(2));
        let last = Consumer { id: ConsumerId(i16::MAX), ..registered() };
        assert!(next_id(&[last]).is_err());
    }
}
