//! An entity's settings, and the terms and warnings that follow from them.

use std::collections::HashMap;
use std::time::Duration;

use handstamp_core::error::BoxError;
use handstamp_core::source::Terms;
use reqwest::Method;
use xmlparser::{Token, Tokenizer};

use crate::admin::Admin;

/// Assumed if the settings are unreadable. It is shorter than the default lock, because renewing early is harmless.
pub(crate) const ASSUMED_LOCK: Duration = Duration::from_secs(10);
/// The lowest that the worker supports.
const ASSUMED_DELIVERY_LIMIT: u32 = 5;
/// Service Bus spells "never" as about 29,000 years.
const NEVER: Duration = Duration::from_hours(100 * 365 * 24);

/// The text of each element in an entity's description, by local name.
pub(crate) struct Settings(HashMap<String, String>);

impl Settings {
    pub async fn read(admin: &Admin, path: &str) -> Result<Self, BoxError> {
        let entry = admin.request(Method::GET, path, String::new()).await?;
        let (mut elements, mut element) = (HashMap::new(), "");
        for token in Tokenizer::from(entry.as_str()) {
            match token? {
                Token::ElementStart { local, .. } => element = local.as_str(),
                Token::Text { text } => {
                    elements.entry(element.to_owned()).or_insert_with(|| text.as_str().trim().to_owned());
                }
                _ => {}
            }
        }
        // A missing entity is an empty feed with status 200.
        if !elements.contains_key("DefaultMessageTimeToLive") {
            return Err("the response describes no entity".into());
        }
        Ok(Self(elements))
    }

    pub fn requires_session(&self) -> bool {
        self.flag("RequiresSession") == Some(true)
    }

    /// Only a queue or topic says whether it has partitions.
    pub fn is_unpartitioned(&self) -> bool {
        self.flag("EnablePartitioning") == Some(false)
    }

    /// Counts the active messages, including locked ones.
    pub fn active_messages(&self) -> Option<u64> {
        self.0.get("ActiveMessageCount")?.parse().ok()
    }

    /// Also considers scheduled and dead-lettered messages.
    pub fn is_empty(&self) -> bool {
        self.0.get("MessageCount").is_some_and(|count| count == "0")
    }

    pub fn has_dead_letters(&self) -> bool {
        self.0.get("DeadLetterMessageCount").is_some_and(|count| count != "0")
    }

    pub fn terms(&self) -> Terms {
        let limit = self.0.get("MaxDeliveryCount").and_then(|count| count.parse().ok());
        let limit = limit.unwrap_or(ASSUMED_DELIVERY_LIMIT);
        let mut terms = Terms::default();
        terms.hold = Some(self.duration("LockDuration").unwrap_or(ASSUMED_LOCK));
        terms.delivery_limit = Some(limit);
        terms.window = self.duration("DefaultMessageTimeToLive");
        if terms.window.is_some() && self.flag("DeadLetteringOnMessageExpiration") != Some(true) {
            terms.warnings.push(
                "Service Bus deletes unprocessed messages after their time to live; enable dead-lettering on message expiration".into(),
            );
        }
        if self.0.get("ForwardDeadLetteredMessagesTo").is_some_and(|entity| !entity.is_empty()) {
            terms.warnings.push(
                "dead letters are forwarded, so they do not hold back pruning; resubmit them within `retention`".into(),
            );
        }
        if self.duration("AutoDeleteOnIdle").is_some() {
            terms.warnings.push(
                "Service Bus deletes the entity and its messages when it is idle; disable auto-delete on idle".into(),
            );
        }
        terms
    }

    fn flag(&self, name: &str) -> Option<bool> {
        self.0.get(name)?.parse().ok()
    }

    fn duration(&self, name: &str) -> Option<Duration> {
        parse_duration(self.0.get(name)?).filter(|duration| !duration.is_zero() && *duration < NEVER)
    }
}

/// Returns the terms of an entity whose settings could not be read.
pub(crate) fn assumed_terms(cause: &str) -> Terms {
    let mut terms = Terms::default();
    (terms.hold, terms.delivery_limit) = (Some(ASSUMED_LOCK), Some(ASSUMED_DELIVERY_LIMIT));
    terms.warnings.push(format!(
        "cannot read the settings ({cause}), so the source assumes a maximum delivery count of {ASSUMED_DELIVERY_LIMIT}, reports no backlog and lets no event key be pruned; grant the Manage right and allow HTTPS to the namespace"
    ));
    terms
}

/// Parses a duration as .NET writes it in XML, such as `P14DT1M0.5S`.
fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.strip_prefix('P')?;
    let (date, time) = text.split_once('T').unwrap_or((text, ""));
    let mut seconds = 0.0_f64;
    for (part, units) in
        [(date, &[('D', 86_400.0)][..]), (time, &[('H', 3_600.0), ('M', 60.0), ('S', 1.0)][..])]
    {
        let mut rest = part;
        for &(unit, length) in units {
            if let Some((number, after)) = rest.split_once(unit) {
                seconds += number.parse::<f64>().ok()? * length;
                rest = after;
            }
        }
        if !rest.is_empty() {
            return None;
        }
    }
    Duration::try_from_secs_f64(seconds).ok()
}
