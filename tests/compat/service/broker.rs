//! A source and a sink on a folder, which processes can share without a broker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use handstamp::sink::{NewEvent, RefusalScope, Sent};
use handstamp::source::{Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::{BoxError, Sink, Source};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::event::{is_outage, parse_message};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A queue with one file per message. Every process receives a message until one of them acknowledges it.
pub struct FolderQueue {
    name: &'static str,
    folder: PathBuf,
    received: Mutex<BTreeSet<PathBuf>>,
}

impl FolderQueue {
    pub fn new(broker: &str, name: &'static str) -> Self {
        Self { name, folder: Path::new(broker).join(name), received: Mutex::default() }
    }

    fn files(&self) -> Result<BTreeSet<PathBuf>, SourceError> {
        let files = fs::read_dir(&self.folder).and_then(|files| files.map(|file| Ok(file?.path())).collect());
        files.map_err(SourceError::unavailable)
    }
}

/// Returns `None` if another process has acknowledged the message.
fn deliver(file: &Path) -> Result<Option<Delivery<PathBuf>>, BoxError> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let mut delivery = Delivery::new(parse_message(&text)?, file.to_owned());
    delivery.order = delivery.message.key().map(|key| key.to_vec().into());
    delivery.redelivered = serde_json::from_str::<Value>(&text)?["redelivered"] == true;
    Ok(Some(delivery))
}

#[async_trait]
impl Source for FolderQueue {
    type Receipt = PathBuf;

    fn name(&self) -> String {
        format!("folder:{}", self.name)
    }

    async fn open(&self, _: &Demand) -> Result<Terms, SourceError> {
        self.received.lock().await.clear();
        let mut terms = Terms::default();
        terms.window = Some(Duration::from_hours(14 * 24));
        terms.warnings.push("a folder is not replicated".to_owned());
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<PathBuf>>, SourceError> {
        tokio::time::sleep(wait.min(POLL_INTERVAL)).await;
        let mut received = self.received.lock().await;
        let new = self.files()?.into_iter().filter(|file| received.insert(file.clone())).take(room);
        new.filter_map(|file| deliver(&file).map_err(SourceError::Unavailable).transpose()).collect()
    }

    async fn settle(&self, receipts: &[&PathBuf], how: Settle) -> Vec<Settled> {
        let settle = |file: &&PathBuf| match (how == Settle::Ack).then(|| fs::remove_file(file)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                Settled::Failed(SourceError::unavailable(error))
            }
            _ => Settled::Done,
        };
        receipts.iter().map(settle).collect()
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let now = SystemTime::now();
        Ok(self.files()?.is_empty().then_some(now))
    }
}

/// Appends each event to a file as a line of JSON. During an outage it refuses the first event.
pub struct FileSink(File);

impl FileSink {
    pub fn new(broker: &str) -> io::Result<Self> {
        File::options().create(true).append(true).open(Path::new(broker).join("sent")).map(Self)
    }

    fn append(&mut self, event: &NewEvent) -> io::Result<Sent> {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
        let headers = (&event.headers).into_iter().map(|(name, value)| (text(Some(name)), text(value)));
        let line = json!({
            "event_id": event.event_id,
            "topic": event.topic,
            "key": text(event.key.as_deref()),
            "payload": text(event.payload.as_deref()),
            "headers": headers.collect::<BTreeMap<_, _>>(),
        });
        // One write, so that the lines of two processes do not interleave.
        self.0.write_all(format!("{line}\n").as_bytes()).map(|()| Sent::Acknowledged)
    }
}

impl Sink for FileSink {
    async fn send(&mut self, events: &[&NewEvent], _: Duration) -> Result<Vec<Sent>, BoxError> {
        if is_outage() {
            let refused = Sent::Refused { error: "simulated outage".into(), refused: RefusalScope::Record };
            let pending = std::iter::repeat_with(|| Sent::Pending);
            return Ok(std::iter::once(refused).chain(pending).take(events.len()).collect());
        }
        events.iter().map(|event| Ok(self.append(event)?)).collect()
    }
}
