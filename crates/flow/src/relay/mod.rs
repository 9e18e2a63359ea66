//! Decides which outbox events a relay sends next.
//!
//! A *round* reads some events, sends them, and deletes those that the broker acknowledged. A key's *share* is the most
//! events that it may add to a round.
//!
//! A round takes the oldest events. If they exceed it, it first *walks* an index: it takes some events of the next topics
//! and keys, starting after those that the previous round served.
//!
//! # Invariants
//!
//! 1. **The events of one topic and key are sent in the order of their ids.** Consumers rely on that. A round therefore takes
//!    a key's events from the oldest on, and none behind a blocked one. Different keys have no order.
//!    Checked by `every_event_is_sent_in_the_order_of_its_key`, and by the simulation.
//! 2. **No read skips an event that committed late.** Ids are assigned before the commit, so reads start at the
//!    [`IdFloors`](crate::poll::IdFloors). Checked by `an_event_that_commits_late_is_sent_before_its_successor`.
//! 3. **A backlog delays only its own topic or key.** In plain id order, one bulk import would delay every other event.
//!    Checked by `an_event_waits_for_no_other_keys_backlog` and `a_topic_waits_for_no_other_topics_many_keys`.
//! 4. **No round scans a key's backlog.** That would take quadratic time, so the walk passes it with one index lookup.
//!    Checked by `a_round_reads_no_more_of_a_larger_backlog`. It passes many blocked keys over several rounds.
//!    Checked by `a_walk_passes_many_blocked_keys_over_several_rounds`.
//! 5. **A failure blocks only its own topic or key.** A broker can fail a whole request for one event, so a failing topic is
//!    *isolated* in rounds of its own, and an event without an answer is *probed*: sent alone. Checked by
//!    `a_failing_topic_at_the_head_costs_the_others_one_round` and `an_unanswered_event_is_blocked_and_blocks_only_its_key`.
//! 6. **An outage marks no event as refused.** Its key would stay blocked after the broker has returned. Checked by
//!    `outages_block_no_event_and_end_at_once`.
//!
//! The tests are in this crate's `tests/relay*.rs`. All state here is in memory, and a new relay rebuilds it.
//!
//! # Where the order of sending is decided
//!
//! 1. **Topics:** [`RelayScheduler::start`] alternates between a round of all healthy topics and a round of the isolated
//!    topic that has been due longest. It also sets [`Round::size`] and [`Round::key_share`].
//! 2. **Shards:** [`RelayRoundRobin::sort_shards`] starts after the last shard of the previous such round. A probe from
//!    [`Suspects::next`] replaces this step and the next.
//! 3. **Events:** [`Selection::finish`] takes the walk's events and then the oldest, up to each key's share.
//! 4. **On the wire:** `Sink::send` must leave a key's later events pending if an earlier one is not acknowledged.
//!
//! Steps 1 and 2 affect only fairness. A change to steps 3 and 4 can break the first invariant.

mod cluster;
mod read;
mod round;
mod round_robin;
mod route;
mod scheduler;
mod selection;
mod size;
mod suspects;

pub use self::cluster::{Admission, ClusterNames, cluster_of, on_one_line};
pub use self::read::{EventRow, OutboxKey, Read, ReadKind, ReadPart, Readiness};
pub use self::round::{Round, RoundResult, RoundShape, SendOutcome};
pub use self::round_robin::RelayRoundRobin;
pub use self::route::{RouteDecision, StoredRoute, standby_sends};
pub use self::scheduler::RelayScheduler;
pub use self::selection::Selection;
pub use self::suspects::{Attempt, Suspects};
