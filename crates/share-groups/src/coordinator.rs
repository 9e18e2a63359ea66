//! Requests to the group's coordinator.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use handstamp_core::sync::lock;
use krafka::__private::protocol::{
    ApiKey, FindCoordinatorRequest, FindCoordinatorResponse, ShareGroupDescribeRequest,
    ShareGroupDescribeResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, VersionedDecode,
    VersionedEncode,
};
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::error::ErrorCode;
use krafka::{BrokerInfo, KrafkaError};
use tokio::time::sleep;

use crate::client::{Client, REQUEST_TIMEOUT, require};
use crate::error::{check, code, unanswered};

const RETRY_DELAY: Duration = Duration::from_millis(200);
const FIND_VERSION: i16 = 3;
const GROUP_VERSION: i16 = 1;
/// The member epoch with which a heartbeat leaves the group.
const LEAVE_EPOCH: i32 = -1;

pub(crate) struct Coordinator {
    client: Arc<Client>,
    /// Cleared by any error, because the coordinator may have moved.
    address: Mutex<Option<String>>,
}

impl Coordinator {
    pub fn new(client: Arc<Client>) -> Self {
        Self { client, address: Mutex::default() }
    }

    /// Returns the group's epoch, or `None` if there is no such share group. Waits for a coordinator that is loading,
    /// as the first one of a cluster does.
    pub async fn group_epoch(&self) -> Result<Option<i32>, KrafkaError> {
        let started = Instant::now();
        loop {
            match self.describe().await {
                Err(error) if error.is_retriable() && started.elapsed() < REQUEST_TIMEOUT => {
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn describe(&self) -> Result<Option<i32>, KrafkaError> {
        let group_ids = vec![self.client.group.clone()];
        let request = ShareGroupDescribeRequest { group_ids, include_authorized_operations: false };
        let mut body = self.send(ApiKey::ShareGroupDescribe, &request).await?;
        let response = ShareGroupDescribeResponse::decode_v1(&mut body)?;
        let group = response.groups.first().ok_or_else(|| unanswered("the group"))?;
        if group.error_code == ErrorCode::GroupIdNotFound {
            return Ok(None);
        }
        self.check(group.error_code, group.error_message.as_deref())?;
        Ok(Some(group.group_epoch))
    }

    /// Sends a heartbeat, which joins the group at epoch 0.
    pub async fn heartbeat(
        &self,
        member: &str,
        epoch: i32,
    ) -> Result<ShareGroupHeartbeatResponse, KrafkaError> {
        let request = ShareGroupHeartbeatRequest {
            group_id: self.client.group.clone(),
            member_id: member.to_owned(),
            member_epoch: epoch,
            rack_id: None,
            // With a subscription, every response has the assignment, so a lost response hides no change.
            subscribed_topic_names: (epoch != LEAVE_EPOCH).then(|| vec![self.client.topic.to_string()]),
        };
        let mut body = self.send(ApiKey::ShareGroupHeartbeat, &request).await?;
        let response = ShareGroupHeartbeatResponse::decode_v1(&mut body)?;
        self.check(response.error_code, response.error_message.as_deref())?;
        Ok(response)
    }

    /// Leaves the group. The member keeps its locks, which belong to its share sessions.
    pub async fn leave(&self, member: &str) -> Result<(), KrafkaError> {
        match self.heartbeat(member, LEAVE_EPOCH).await {
            Err(error)
                if !matches!(code(&error), Some(ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound)) =>
            {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    fn check(&self, code: ErrorCode, message: Option<&str>) -> Result<(), KrafkaError> {
        check(code, message).inspect_err(|_| *lock(&self.address) = None)
    }

    async fn send(&self, api: ApiKey, request: &(impl VersionedEncode + Sync)) -> Result<Bytes, KrafkaError> {
        let known = lock(&self.address).take();
        let address = match known {
            Some(address) => address,
            None => self.find().await?,
        };
        let connection = kafka_pool(&self.client.cluster).get_coordinator_connection(&address).await?;
        require(&connection, api, GROUP_VERSION)?;
        let body = connection
            .send_request(api, GROUP_VERSION, |buffer| request.encode_versioned(GROUP_VERSION, buffer))
            .await?;
        *lock(&self.address) = Some(address);
        Ok(body)
    }

    async fn find(&self) -> Result<String, KrafkaError> {
        let metadata = kafka_metadata(&self.client.cluster);
        let mut failure = unanswered("the brokers");
        for broker in metadata.brokers() {
            match self.ask(&broker).await {
                Ok(address) => return Ok(address),
                Err(error) => failure = error,
            }
        }
        // The brokers may have been replaced.
        let _unreachable = metadata.force_refresh(Some(&[&*self.client.topic])).await;
        Err(failure)
    }

    async fn ask(&self, broker: &BrokerInfo) -> Result<String, KrafkaError> {
        let pool = kafka_pool(&self.client.cluster);
        let connection = pool.get_connection_by_id(broker.id(), broker.address()).await?;
        let request = FindCoordinatorRequest::for_group(&self.client.group);
        let mut body = connection
            .send_request(ApiKey::FindCoordinator, FIND_VERSION, |buffer| {
                request.encode_versioned(FIND_VERSION, buffer)
            })
            .await?;
        let response = FindCoordinatorResponse::decode_versioned(FIND_VERSION, &mut body)?;
        check(response.error_code, response.error_message.as_deref())?;
        Ok(BrokerInfo::new(response.node_id, response.host, response.port, None).address().to_owned())
    }
}
