//! Batch limits and partial failures, which the emulators do not all enforce.

use std::time::Duration;

use anyhow::Result;
use handstamp::sink::{NewEvent, Sent};
use handstamp::source::{SourceError, async_trait};
use handstamp::{BoxError, Record, Sink};
use handstamp_core::batches::{self, BatchSender, Throttle, invalid_batch, needs_reconnect};
use tokio::sync::Mutex;

use crate::sinks::send;

/// Records the size of each batch. An entry is its event's id, which selects the response.
#[derive(Default)]
struct Broker(Mutex<Vec<usize>>);

#[async_trait]
impl BatchSender for Broker {
    type Entry = String;

    const MAX_ENTRIES: usize = 3;
    const MAX_BYTES: usize = 10_000;

    fn encode(&self, _index: usize, event: &NewEvent) -> Result<String, BoxError> {
        Ok(event.event_id.clone())
    }

    async fn send_batch(&self, topic: &str, entries: Vec<String>) -> Result<Vec<Sent>, SourceError> {
        self.0.lock().await.push(entries.len());
        if topic == "silent" {
            std::future::pending::<()>().await;
        }
        let results = entries.iter().map(|id| match id.as_str() {
            _ if entries.iter().any(|id| id == "invalid") => invalid_batch(entries.len(), "invalid"),
            "throttled" => Sent::Unknown("throttled".into()),
            _ => Sent::Acknowledged,
        });
        Ok(results.collect())
    }
}

impl Sink for Broker {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        Ok(batches::send(&*self, events, limit).await)
    }
}

#[tokio::test(start_paused = true)]
async fn headers_count_towards_a_batch() -> Result<()> {
    let mut broker = Broker::default();
    let records =
        [0, 0, 0, 0, 6_000, 6_000, 20_000].map(|bytes| Record::to("t").header("h", "x".repeat(bytes)));
    assert_eq!(send(&mut broker, records).await?, ["sent"; 7].join(" "));
    assert_eq!(broker.0.into_inner(), [3, 2, 1, 1]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_partial_failure_blocks_only_its_key() -> Result<()> {
    let to = |key: &str| Record::to("t").key(key);
    for (id, outcome) in [("invalid", "Record"), ("throttled", "unknown")] {
        let records = [to("a").event_id(id), to("b"), to("a"), to("b")];
        assert_eq!(send(&mut Broker::default(), records).await?, format!("{outcome} sent pending sent"));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_timeout_keeps_the_results_of_other_topics() -> Result<()> {
    let records = ["silent", "t", "silent"].map(|topic| Record::to(topic).key("a"));
    assert_eq!(send(&mut Broker::default(), records).await?, "unknown sent pending");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_throttle_pauses_only_its_topic() {
    let throttle = Throttle::default();
    assert!(!needs_reconnect(&throttle.pause("t", Duration::from_secs(2), "quota")));
    assert!(throttle.check("other").is_ok());
    tokio::time::advance(Duration::from_secs(1)).await;
    let held = batches::failed(&throttle.check("t").unwrap_err());
    std::assert_matches!(&held, Sent::Unknown(error) if error.contains("quota") && !needs_reconnect(&held));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(throttle.check("t").is_ok());
    assert!(needs_reconnect(&Sent::Unknown("timed out".into())));
}
