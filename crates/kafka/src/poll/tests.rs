//! Commands for one topic that arrive while the client has lost the partitions of another.

use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer as _};
use rdkafka::types::RDKafkaRespErr;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::*;
use crate::{Broker, Start};
use handstamp_flow::{Epoch, TopicPartition};

const TIMEOUT: Duration = Duration::from_secs(30);
const KEPT: TopicPartition = TopicPartition { topic: 0, partition: 0 };
const DELETED: TopicPartition = TopicPartition { topic: 1, partition: 0 };
const START: Start = Start { tp: KEPT, epoch: Epoch(1), next: 0, leader_epoch: -1, topic_id: Uuid::nil() };

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(POLL_TIMEOUT);
    }
}

/// A cooperative member of two topics. The test takes the place of its poll thread.
struct Member {
    inputs: mpsc::Receiver<Input>,
    poll: Poll,
    pending: VecDeque<Command>,
    consumer: Consumer,
    cluster: MockCluster<'static, DefaultProducerContext>,
}

impl Member {
    fn join() -> Self {
        let (cluster, names) = (MockCluster::new(1).unwrap(), ["kept", "deleted"]);
        for name in names {
            cluster.create_topic(name, 1, 1).unwrap();
        }
        let kafka = Kafka::new(cluster.bootstrap_servers())
            .property("partition.assignment.strategy", "cooperative-sticky")
            // The mock's rebalances take almost a session.
            .property("session.timeout.ms", "15000")
            .property("heartbeat.interval.ms", "200")
            .property("topic.metadata.refresh.interval.ms", "500");
        let (topics, (sender, inputs)) = (Topics::new(names.map(Arc::from)), mpsc::channel(100));
        let (_, poll) = Broker::new(&kafka, "group", &topics, sender.clone(), Duration::ZERO);
        let context = Context::new(sender, topics, Duration::ZERO);
        let consumer: Consumer = kafka.consumer("group").create_with_context(context).unwrap();
        consumer.subscribe(&names).unwrap();
        let mut member = Self { inputs, poll, pending: VecDeque::new(), consumer, cluster };
        member.until_input("it has joined", |input| matches!(input, Input::Owned(tps) if tps.len() == 2));
        member
    }

    fn execute(&mut self, command: Command) {
        self.pending.push_back(command);
        self.poll.execute_pending(&self.consumer, &mut self.pending);
    }

    /// Returns whether a record has arrived.
    fn poll(&mut self) -> bool {
        self.poll.execute_pending(&self.consumer, &mut self.pending);
        matches!(self.consumer.poll(Duration::ZERO), Some(Ok(_)))
    }

    fn until_input(&mut self, what: &str, is_wanted: impl Fn(Input) -> bool) {
        wait_until(what, || {
            self.poll();
            self.inputs.try_recv().is_ok_and(&is_wanted)
        });
    }

    /// Returns before the revocation callback has run.
    fn delete_topic(&self) {
        self.cluster.topic_error("deleted", RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART).unwrap();
        wait_until("the assignment is lost", || self.consumer.assignment_lost());
    }

    fn until_revoked(&mut self) {
        self.until_input("one topic is lost", |input| matches!(input, Input::Lost(tps) if tps == [DELETED]));
    }

    fn assert_delivers(&mut self) {
        let producer: BaseProducer = self.poll.kafka.client().create().unwrap();
        producer.send(BaseRecord::<(), _>::to("kept").payload("record")).unwrap();
        producer.flush(TIMEOUT).unwrap();
        wait_until("a record arrives", || self.poll());
    }
}

#[test]
fn a_partition_resumes_after_another_topic_is_lost() {
    let mut member = Member::join();
    member.execute(Command::Assign(vec![START]));
    member.assert_delivers();
    member.execute(Command::Pause(KEPT, START.epoch));
    member.delete_topic();
    member.execute(Command::Resume(KEPT, START.epoch));
    assert!(member.consumer.assignment_lost());
    member.until_revoked();
    member.assert_delivers();
}

#[test]
fn a_partition_starts_after_another_topic_is_lost() {
    let mut member = Member::join();
    member.delete_topic();
    member.execute(Command::Assign(vec![START, Start { tp: DELETED, ..START }]));
    assert!(member.consumer.assignment_lost());
    member.until_revoked();
    member.assert_delivers();
    assert_eq!(member.consumer.assignment().unwrap().count(), 1);
}

#[test]
fn a_waiting_start_does_not_apply_to_a_later_assignment() {
    let mut member = Member::join();
    let revoked = TopicPartition { partition: 1, ..KEPT };
    member.delete_topic();
    member.execute(Command::Assign(vec![Start { tp: revoked, ..START }]));
    member.consumer.context().assignment(|assignment| assignment.assign(&member.consumer, &[revoked]));
    wait_until("no command waits", || !member.poll() && member.pending.is_empty());
    assert_eq!(member.consumer.assignment().unwrap().count(), 0);
}

#[test]
fn a_halt_does_not_hide_that_a_topic_is_lost() {
    let mut member = Member::join();
    member.execute(Command::Assign(vec![START, Start { tp: DELETED, ..START }]));
    member.delete_topic();
    member.execute(Command::Unassign(KEPT));
    assert_eq!(member.consumer.assignment().unwrap().count(), 2);
    member.until_revoked();
}
