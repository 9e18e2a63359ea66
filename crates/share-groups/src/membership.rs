//! Keeps one member in the group, and rejoins whenever it loses a delivery.
//!
//! Rejoining raises the group's epoch, which is how the audits of all workers learn of the loss.

use std::sync::Arc;
use std::time::Duration;

use krafka::KrafkaError;
use krafka::error::ErrorCode;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::debug;
use uuid::Uuid;

use crate::client::Client;
use crate::coordinator::Coordinator;
use crate::error::{code, remedy};

/// The heartbeat interval after an error and while the member has no partition.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The member's identity, which its share sessions use too.
pub(crate) struct Member {
    pub client: Arc<Client>,
    pub id: String,
    pub topic_id: [u8; 16],
    /// How long the broker locks a record.
    pub lock: Duration,
    losses: watch::Sender<u64>,
}

impl Member {
    pub fn new(client: Arc<Client>, topic_id: [u8; 16], lock: Duration) -> Self {
        Self { client, id: Uuid::now_v7().to_string(), topic_id, lock, losses: watch::Sender::new(0) }
    }

    /// Reports that a delivery may have ended without an acknowledgement. Fetching stops until the member has rejoined.
    pub fn report_loss(&self) {
        self.losses.send_modify(|losses| *losses += 1);
    }
}

#[derive(Clone, Default)]
struct Assignment {
    /// How many losses the member had reported when it last left the group.
    announced: u64,
    partitions: Vec<i32>,
    /// An error that no retry fixes.
    failure: Option<KrafkaError>,
    /// Why the latest request to the coordinator failed.
    outage: Option<KrafkaError>,
}

pub(crate) struct Membership {
    member: Arc<Member>,
    coordinator: Arc<Coordinator>,
    assignment: watch::Receiver<Assignment>,
    heartbeats: JoinHandle<()>,
}

impl Membership {
    pub fn join(member: Arc<Member>, coordinator: Arc<Coordinator>) -> Self {
        let (sender, assignment) = watch::channel(Assignment::default());
        let heartbeats = tokio::spawn(run(Arc::clone(&member), Arc::clone(&coordinator), sender));
        Self { member, coordinator, assignment, heartbeats }
    }

    /// Returns the partitions that the member may fetch now.
    pub fn partitions(&self) -> Result<Vec<i32>, KrafkaError> {
        let Assignment { announced, partitions, failure, .. } = self.assignment.borrow().clone();
        let is_current = announced == *self.member.losses.borrow();
        failure.map_or_else(|| Ok(if is_current { partitions } else { Vec::new() }), Err)
    }

    pub fn outage(&self) -> Option<KrafkaError> {
        self.assignment.borrow().outage.clone()
    }

    pub async fn leave(&self) {
        self.heartbeats.abort();
        if let Err(error) = self.coordinator.leave(&self.member.id).await {
            debug!(%error, "failed to leave the share group; the member's session will time out");
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.heartbeats.abort();
    }
}

async fn run(member: Arc<Member>, coordinator: Arc<Coordinator>, assignment: watch::Sender<Assignment>) {
    let (mut losses, mut announced, mut epoch) = (member.losses.subscribe(), 0, 0);
    loop {
        let reported = *losses.borrow_and_update();
        if reported != announced {
            // Joining again without leaving would not change the group's epoch.
            if let Err(error) = coordinator.leave(&member.id).await {
                assignment.send_modify(|current| current.outage = Some(error));
                sleep(RETRY_DELAY).await;
                continue;
            }
            (announced, epoch) = (reported, 0);
        }
        let mut delay = RETRY_DELAY;
        match coordinator.heartbeat(&member.id, epoch).await {
            Ok(response) => {
                epoch = response.member_epoch;
                let (mut partitions, mut failure) = (Vec::new(), None);
                for topic in response.assignment.unwrap_or_default() {
                    if topic.topic_id == member.topic_id {
                        partitions.extend(topic.partitions);
                    } else {
                        failure =
                            Some(KrafkaError::broker(ErrorCode::UnknownTopicId, "the topic was recreated"));
                    }
                }
                if !partitions.is_empty() {
                    delay = Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
                }
                assignment.send_replace(Assignment { announced, partitions, failure, outage: None });
            }
            Err(error) if epoch != 0 && is_evicted(&error) => epoch = 0,
            Err(error) if remedy(&error).is_some() => {
                assignment.send_modify(|current| current.failure = Some(error));
            }
            Err(error) => assignment.send_modify(|current| current.outage = Some(error)),
        }
        let _elapsed = timeout(delay, losses.changed()).await;
    }
}

fn is_evicted(error: &KrafkaError) -> bool {
    matches!(
        code(error),
        Some(ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound)
    )
}
