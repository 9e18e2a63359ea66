//! Sets and cancels many timers in a few round trips, on PostgreSQL.

use std::collections::BTreeMap;

use serde_json::json;

use super::TimerName;
use super::timing::{Recipient, Timing};
use super::write::{self, NewTimer, SET_TIMER};
use crate::db::{Session, Syntax, Template, Value, chunks};
use crate::jobs::{submit, unattended};
use crate::outbox::publish::EventOrigin;
use handstamp_core::record::NewEvent;

/// Up to this many changes are sent individually, because a block would save no round trips.
const FEW: usize = 3;

/// A `DO` block takes no parameters, so a setting passes them.
const PASS: &str = "SELECT '' FROM set_config('handstamp.timer_changes', $1, true)";

/// Changes may concern the same timer, so the server loops over them. Each is a JSON array of its statement's parameters.
static RUN: Template = Template::new(
    "DO $$ DECLARE change record; BEGIN
         FOR change IN
             SELECT c->>0 AS name, c->>1 AS consumer, c->>2 AS destination, c->>3 AS topic, c->>4 AS id,
                    (c->5)::int8 AS delay_ms, (c->6)::int8 AS at_ms, (c->7)::int8 AS publisher, c->>8 AS event_id,
                    decode(c->>9, 'hex') AS key, decode(c->>10, 'hex') AS payload, decode(c->>11, 'hex') AS headers,
                    c->>12 AS cluster, (c->13)::int8 AS key_hash, c->>14 AS schedule, (c->15)::int8 AS next_ms,
                    (c->16)::int8 AS local_ms, (c->17)::int8 AS declared_until, (c->18)::int8 AS if_absent
             FROM jsonb_array_elements(current_setting('handstamp.timer_changes')::jsonb) AS c
         LOOP
             IF change.id IS NULL THEN
                 PERFORM handstamp.cancel_timer(change.name, change.consumer, change.destination, change.topic);
             ELSE
                 {upsert};
                 IF NOT FOUND THEN
                     PERFORM handstamp.find_timer(change.name, change.consumer, change.destination, change.topic);
                     CONTINUE WHEN FOUND;
                     RAISE 'an insert into timers wrote no row; remove any trigger or rule that was added to it';
                 END IF;
             END IF;
             CONTINUE WHEN change.name IS NULL OR change.consumer IS NULL;
             PERFORM handstamp.withdraw_timer_jobs(change.name, change.consumer, (change.if_absent = 1) IS TRUE,
                                                   change.schedule IS NOT NULL);
         END LOOP;
     END $$",
    &[SET_TIMER, &[("new field", "change.{field}")]],
);

/// A validated change to a timer.
pub(crate) enum TimerChange<'a> {
    Set { origin: EventOrigin<'a>, recipient: Recipient, event: Box<NewEvent>, timing: Timing },
    Cancel(TimerName),
}

/// Makes the changes in their order, inside a transaction.
pub(crate) async fn change_all(session: &mut dyn Session, changes: Vec<TimerChange<'_>>) -> sqlx::Result<()> {
    match session.syntax() {
        Syntax::Postgres if changes.len() > FEW => return run_block(session, changes).await,
        Syntax::Postgres | Syntax::Sqlite => {}
    }
    for change in changes {
        match change {
            TimerChange::Set { origin, recipient, event, timing } => {
                write::set(session, origin, &recipient, *event, &timing).await?;
            }
            TimerChange::Cancel(timer) => {
                drop(write::cancel(session, &timer).await?);
            }
        }
    }
    Ok(())
}

async fn run_block(session: &mut dyn Session, changes: Vec<TimerChange<'_>>) -> sqlx::Result<()> {
    check_consumers(session, &changes).await?;
    let repeats =
        changes.iter().any(|change| matches!(change, TimerChange::Set { timing, .. } if timing.repeats()));
    let now = if repeats { write::now(session).await? } else { 0 };
    let mut rows = Vec::with_capacity(changes.len());
    for change in changes {
        rows.push(change.encode(now)?);
    }
    for rows in chunks(&rows, String::len) {
        let array = format!("[{}]", rows.join(","));
        session.fetch(PASS, &[array.as_str().into()]).await?;
        session.fetch(RUN.text(), &[]).await?;
    }
    Ok(())
}

/// Makes the checks of [`write::set`], once for each consumer.
async fn check_consumers(session: &mut dyn Session, changes: &[TimerChange<'_>]) -> sqlx::Result<()> {
    let mut consumers = BTreeMap::<String, bool>::new();
    for change in changes {
        if let TimerChange::Set { recipient: Recipient::Consumer(consumer), timing, .. } = change {
            *consumers.entry(consumer.clone()).or_default() |= timing.repeats();
        }
    }
    for (consumer, repeats) in consumers {
        submit::require_consumer(session, &consumer).await?;
        if repeats {
            write::check_key(session, &consumer).await?;
        }
        unattended::check(session, &consumer).await?;
    }
    Ok(())
}

impl TimerChange<'_> {
    fn encode(self, now: i64) -> sqlx::Result<String> {
        match self {
            Self::Set { origin, recipient, event, timing } => {
                let timer = NewTimer {
                    origin,
                    recipient: &recipient,
                    event: *event,
                    timing: &timing,
                    declared_for: None,
                };
                let resolved = timer.resolve(now)?;
                Ok(json_array(&resolved.values()))
            }
            Self::Cancel(timer) => {
                let [consumer, destination, topic] = write::columns(&timer.recipient);
                Ok(json_array(&[timer.name.as_str().into(), consumer, destination, topic]))
            }
        }
    }
}

fn json_array(values: &[Value<'_>]) -> String {
    let elements = values.iter().map(|value| match *value {
        Value::Integer(number) => json!(number),
        Value::Text(text) => json!(text),
        Value::Bytes(bytes) => json!(bytes.map(hex::encode)),
    });
    elements.collect::<serde_json::Value>().to_string()
}
