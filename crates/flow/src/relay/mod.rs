//! Decides which outbox events a relay sends next.
//!
//! A *round* reads some events, sends them, and deletes those that the broker acknowledged. A key's *share* is the most
//! events that it may add to a round. A *cycle* is the rounds that give every topic and key one share.
//!
//! # Invariants
//!
//! 1. **The events of one topic and key are sent in the order of their ids.** Consumers rely on that. A round therefore takes
//!    a key's events from a single read, from the oldest on, and none behind a blocked one. Different keys have no order.
//!    Checked by `every_event_is_sent_in_the_order_of_its_key`.
//! 2. **No cursor passes an event that can still commit.** Ids are assigned before the commit, so such an event would be
//!    overtaken. Cursors stop after the id given to [`RelayRoundRobin::settle`]. Checked by
//!    `an_event_that_commits_late_is_sent_before_its_successor` and `an_open_transaction_bounds_the_search_but_hides_no_event`.
//! 3. **A backlog delays only its own topic or key.** In plain id order, one bulk import would delay every other event.
//!    Checked by `an_event_waits_for_no_other_keys_backlog` and `a_topic_waits_for_no_other_topics_many_keys`.
//! 4. **A backlog is scanned once.** Reading past it in every round would take quadratic time, so cursors record where the
//!    events of each topic and key start. Checked by `a_backlog_is_passed_once`.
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
//! 2. **Shards:** [`RelayRoundRobin::first_shard`] starts after the last shard of the previous such round, or at a probe's.
//! 3. **Keys:** [`Selection::next_read`] asks for a probe if one is due. Otherwise it asks for the oldest events, without the
//!    topics and keys that this cycle has served. The store must answer a [`Read`] in the order of each shard's ids.
//! 4. **Events:** [`Selection::take`], in `take_from_shard`, takes each key's first events up to its share.
//! 5. **Within the round:** the store's `select`, which runs the [`Selection`], interleaves the events of its reads, because
//!    a sink that runs out of time leaves the last ones unsent. The events of one read keep their order.
//! 6. **On the wire:** `Sink::send` must leave a key's later events pending if an earlier one is not acknowledged.
//!
//! Steps 1 and 2 affect only fairness. A change to steps 3 to 6 can break the first invariant.

mod cluster;
mod cursors;
mod round;
mod round_robin;
mod route;
mod scheduler;
mod selection;
mod size;
mod suspects;

pub use self::cluster::{Admission, ClusterNames, cluster_of};
pub use self::round::{Round, RoundResult, RoundShape, SendOutcome};
pub use self::round_robin::RelayRoundRobin;
pub use self::route::{RouteDecision, StoredRoute};
pub use self::scheduler::RelayScheduler;
pub use self::selection::{EventRow, Read, Readiness, Selection, ShardLimits, ShardRead};
pub use self::suspects::Attempt;
