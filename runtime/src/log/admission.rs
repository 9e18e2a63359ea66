//! Keeps a worker out of a group that belongs to another database, by the rules of [`handstamp_flow::admission`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::completion::Completion;
use super::start::StartResolver;
use super::start_error::StartError;
use handstamp_flow::admission::{Admission, Evidence, GroupOffsets, Members, Vacancy};
use handstamp_flow::start::Refusal;
use handstamp_flow::{NextOffset, TopicPartition};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::{in_shell, progress};
use handstamp_inbox::status::heartbeats::{self, Heartbeat};
use handstamp_kafka::{LookupError, MetadataClient, spawn_detached};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The result of one check.
pub(super) enum Verdict {
    Join,
    /// The group's members may still turn out to be this database's, or to have crashed.
    Wait,
    /// The partitions to report as halted, each with the reason.
    Refused(Vec<(TopicPartition, String)>),
}

impl<DB: Store> StartResolver<DB> {
    /// Reports a verdict at least once per heartbeat `period`, until the worker may join or its driver has ended.
    pub(super) async fn admit(self: Arc<Self>, period: Duration, sender: UnboundedSender<Completion>) {
        let (began, mut delay) = (Instant::now(), FIRST_RETRY_DELAY);
        let mut vacancy = Vacancy::new((self.kafka.session_timeout() + period.saturating_mul(3)).into());
        while !sender.is_closed() {
            let verdict = self.check_group(began.elapsed(), &mut vacancy).await;
            if let Err(StartError::Kafka(LookupError::NoClient)) = verdict {
                sleep(Duration::from_millis(10)).await;
                continue;
            }
            let joins = matches!(verdict, Ok(Verdict::Join));
            if sender.send(Completion::Admission(verdict)).is_err() || joins {
                break;
            }
            sleep(delay).await;
            delay = (delay * 2).min(period / 2);
        }
    }

    /// Returns whether the group has offsets, and this database knows none of them.
    pub(super) async fn has_foreign_offsets(&self) -> bool {
        self.group_offsets().await.is_ok_and(|(.., offsets)| offsets == GroupOffsets::Unknown)
    }

    /// Returns all partitions, their committed offsets, and how those compare with the progress rows.
    async fn group_offsets(
        &self,
    ) -> Result<(Vec<TopicPartition>, Vec<(TopicPartition, NextOffset)>, GroupOffsets), StartError> {
        let tps = self.broker.all_partitions().await?;
        let answers = self.broker.committed(tps.clone()).await?;
        // One partition's error must not keep the worker from the others. It is checked again when it opens.
        if let Some((_, Err(error))) = answers.iter().max_by_key(|(_, answer)| answer.is_ok()) {
            return Err(error.clone().into());
        }
        let committed: Vec<_> =
            answers.into_iter().filter_map(|(tp, answer)| Some((tp, NextOffset(answer.ok()??)))).collect();
        let mut rows = Vec::new();
        for (id, topic) in self.handlers.ids().iter().zip(self.topics.names()) {
            rows.push(progress::read(&self.pool, *id, topic).await?);
        }
        let with_row = |&(tp, offset): &(TopicPartition, NextOffset)| {
            let row = rows[usize::from(tp.topic)].iter().find(|row| row.partition.partition == tp.partition);
            (offset, row.map(|row| NextOffset(row.passed)))
        };
        let offsets = GroupOffsets::compare(&committed.iter().map(with_row).collect::<Vec<_>>());
        Ok((tps, committed, offsets))
    }

    async fn check_group(&self, waited: Duration, vacancy: &mut Vacancy) -> Result<Verdict, StartError> {
        let (tps, committed, offsets) = self.group_offsets().await?;
        let heartbeats = heartbeats::latest(&self.pool).await?;
        let [heartbeat_age, exit_age] = [Heartbeat::reads_in, Heartbeat::has_left].map(|is_of_group| {
            let beats = heartbeats.iter().filter(|beat| is_of_group(beat, &self.group));
            // An age is the difference of two times in whole seconds.
            beats.map(|beat| Duration::from_secs(beat.age.max(0).unsigned_abs() + 1).into()).min()
        });
        let is_static = self.kafka.is_static_member();
        Ok(
            match (Evidence { offsets, heartbeat_age, exit_age, waited: waited.into(), is_static })
                .admission()
            {
                Admission::Join => Verdict::Join,
                Admission::JoinIfVacant => match self.members(waited, vacancy).await? {
                    Members::Gone => Verdict::Join,
                    Members::Unexplained => Verdict::Wait,
                    Members::Foreign => {
                        Verdict::Refused(tps.into_iter().map(|tp| (tp, self.occupied())).collect())
                    }
                },
                Admission::StayOut => {
                    // After an operator has set the other offsets, a partition without one would look like an added one.
                    if let Err(error) = self.read_with_first_rows(&tps).await {
                        debug!(%error, "failed to create the first progress rows");
                    }
                    let refusal = |(tp, committed): (TopicPartition, NextOffset)| {
                        let (topic, consumer) = (
                            self.topics.name(tp).to_string(),
                            self.handlers.consumer(tp.topic).name().to_owned(),
                        );
                        (tp, Refusal::UnknownProgress { topic, consumer, committed }.to_string())
                    };
                    Verdict::Refused(committed.into_iter().map(refusal).collect())
                }
            },
        )
    }

    /// Asks the broker whether members read the topics.
    async fn members(&self, waited: Duration, vacancy: &mut Vacancy) -> Result<Members, StartError> {
        let (kafka, group) = (self.kafka.clone(), Arc::clone(&self.group));
        let topics: Vec<_> = self.topics.names().map(str::to_owned).collect();
        let failed = |text| LookupError::Other { what: "describe the group", text };
        // The lookup has its own client, which must be dropped after a timeout.
        let answer = spawn_detached(move || {
            let client = MetadataClient::new(&kafka).map_err(failed)?;
            // Connecting has a longer timeout than a request.
            let _connected = topics.first().map(|topic| client.size(topic));
            client.may_read(&group, &topics)
        })
        .await;
        match answer.map_err(|panic| failed(panic.to_string()))? {
            Ok(has_members) => Ok(vacancy.observe(waited.into(), Some(has_members))),
            Err(error) if error.is_refused() => {
                let members = vacancy.observe(waited.into(), None);
                if members == Members::Gone {
                    warn!(
                        group = &*self.group,
                        "joining without a check for another database's workers: {error}"
                    );
                }
                Ok(members)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn occupied(&self) -> String {
        format!(
            "the group has members that do not use this database, so this worker stays out of it until they leave. If \
             they belong to another environment, give each its own `.group_prefix(…)`. List them with \
             `kafka-consumer-groups.sh --bootstrap-server \"$KAFKA_BROKERS\" --describe --group {}`",
            in_shell(&self.group)
        )
    }
}
