//! What polls and claims read depends neither on a table's earlier size nor on an open snapshot.

use std::future::pending;
use std::time::Duration;

use handstamp::{Outbox, Record, Timer, TimerName};
use handstamp_flow::Millis;
use handstamp_flow::waiting::{Dispatcher, LeaseEnd, LeaseQuota, LeasedRow};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::db::{hints, id_sequences};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::outbox::{self, LockedEvents, RelayPosition, Round};
use handstamp_inbox::status::poll;
use handstamp_inbox::timers::schedules;
use handstamp_inbox::transaction::{Connections, SharedConnection};
use handstamp_inbox::waiting::dispatch::{self, LeaseRequest};
use handstamp_inbox::waiting::{NewRow, backlog, transitions};
use handstamp_tests::passable;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgConnection, PgPool};

use super::both::handlers::Credits;
use super::both::number;
use super::faults::holding;
use super::{Store, execute, new_database};
use crate::database::{Database, direct};
use crate::messages::{Assigned, message_at, run_alone};
use handstamp_inbox::timers;

const ROWS: i64 = 30_000;
const DESTINATIONS: [&str; 2] = ["kafka", "billing"];

/// Analysed empty tables, and one connection that keeps the first plan of each statement.
struct Fixture {
    database: Database<Store>,
    pool: PgPool,
    assigned: Assigned<Store>,
}

impl Fixture {
    async fn new() -> Self {
        let database = new_database().await;
        for table in ["outbox", "sink_outbox", "dead_letters", "progress", "inbox"] {
            execute(&database, &format!("ALTER TABLE {{{table}}} SET (autovacuum_enabled = off)")).await;
        }
        let options = direct().database(database.name()).options([("plan_cache_mode", "force_generic_plan")]);
        let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(options);
        let assigned = Assigned::new(&pool, &Consumer::of::<Credits>(&())).await;
        execute(
            &database,
            "VACUUM ANALYZE {outbox}, {sink_outbox}, {dead_letters}, {progress}, {inbox}, {blocked}",
        )
        .await;
        Self { database, pool, assigned }
    }

    async fn execute(&self, sql: String) {
        sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&self.pool).await.unwrap();
    }

    async fn fill(&self, rows: i64) {
        self.execute(format!(
            "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, headers)
             SELECT n % 64, 0, n, 'events', int4send(n % 640), '' FROM generate_series(1, {rows}) AS n;
             INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, headers)
             SELECT 'billing', 0, n, 'events', int4send(n % 640), '' FROM generate_series(1, {rows}) AS n;
             INSERT INTO handstamp.dead_letters
                 (consumer, reason, error, attempts, source, payload_digest, headers, order_key, replay_at)
             SELECT {}, 'stored', '', 0, 'queue', sha256(uuid_send(gen_random_uuid())), '', sha256(''), now()
             FROM generate_series(1, {rows})",
            self.assigned.id.0
        ))
        .await;
    }

    async fn snapshot(&self) -> PgConnection {
        holding(&self.database, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1").await
    }

    /// Returns the rows and index entries that `work` reads, plus the pages of `progress`, whose dead rows count as neither.
    fn reads(&self, work: impl Future) -> impl Future<Output = i64> {
        let work = Box::pin(work);
        let total = async move || -> i64 {
            self.pool.execute("SELECT pg_stat_force_next_flush()").await.unwrap();
            // The connection that migrated reports its reads up to ten seconds later.
            let count = "SELECT sum(pg_stat_get_tuples_returned(oid)
                                   + CASE relname WHEN 'progress' THEN pg_stat_get_blocks_fetched(oid) ELSE 0 END)::int8
                         FROM pg_class WHERE relnamespace = 'handstamp'::regnamespace AND relname NOT LIKE 'migrations%'";
            sqlx::query_scalar(count).fetch_one(&self.pool).await.unwrap()
        };
        async move {
            let before = total().await;
            work.await;
            total().await - before
        }
    }

    /// Sends all events, and returns their ids.
    async fn relay(&self, destination: &str, position: &mut RelayPosition) -> Vec<String> {
        let mut ids = Vec::new();
        while let Ok(locked) = LockedEvents::next_above(
            &Connections::of(&self.pool),
            destination,
            &Round::default(),
            position,
            Millis(0),
        )
        .await
        .unwrap()
        {
            let sent: Vec<_> = locked.events.iter().map(|event| (event.shard, event.id)).collect();
            ids.extend(locked.events.iter().map(|event| event.event.event_id.clone()));
            locked.done(&sent, &[]).await.unwrap();
        }
        ids
    }

    async fn lease(&self, search: &mut Dispatcher, finished: &[Vec<u8>]) -> usize {
        self.lease_up_to(10, search, finished).await.0
    }

    /// Returns how many rows it leased, and whether it left a backlog.
    async fn lease_up_to(
        &self,
        untried: usize,
        search: &mut Dispatcher,
        finished: &[Vec<u8>],
    ) -> (usize, bool) {
        for key in finished {
            search.finished(LeasedRow {
                order_key: Some(key.as_slice()),
                was_tried: true,
                ..LeasedRow::default()
            });
        }
        search.next_lease(Millis(0));
        let mut steps = search.begin(Millis(0));
        steps.quota = LeaseQuota { untried, retries: 10, successors: (10, 10), ..LeaseQuota::default() };
        let request =
            LeaseRequest { consumer: self.assigned.id, follows_versions: false, duration: Duration::ZERO };
        let leased =
            dispatch::lease(&Connections::of(&self.pool), &mut steps, request).await.unwrap().concat().len();
        let has_backlog = steps.has_backlog();
        search.end(Millis(0), steps, LeaseEnd::Committed);
        (leased, has_backlog)
    }

    async fn poll(&self, recent: Option<[i64; 3]>) -> poll::Polled {
        poll::run(
            &SharedConnection::new(&self.pool),
            &[<Credits as handstamp::Handler>::CONSUMER],
            true,
            recent,
        )
        .await
        .unwrap()
    }

    async fn claim(&self, offsets: std::ops::Range<i64>) {
        let connections = Connections::keeping(&self.pool);
        for offset in offsets {
            let batch = Batch {
                coordination: None,
                attempt: 1,
                origin: Origin::Log(vec![self.assigned.tracking(offset + 1)]),
                task: Task::Apply,
                ..Batch::direct()
            };
            run_alone(
                &Consumer::of::<Credits>(&()),
                &connections,
                &message_at(&offset.to_string(), offset),
                &batch,
                pending(),
            )
            .await
            .unwrap();
        }
        connections.release();
    }
}

/// The order key that `fill` uses.
fn sha256_of_nothing() -> Vec<u8> {
    let hex = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn lease_floors(search: &mut Dispatcher) -> Vec<i64> {
    let mut steps = search.begin(Millis(0));
    let floors = steps.floors().unwrap().get().to_vec();
    search.end(Millis(0), steps, LeaseEnd::Committed);
    floors
}

/// Returns a search whose poller has found many deleted rows.
fn search_with_backoff() -> Dispatcher {
    let mut search = handstamp_tests::dispatcher();
    search.set_backoff(Millis(5_000));
    search
}

#[tokio::test]
async fn plans_for_empty_tables_suit_a_burst() {
    let fixture = Fixture::new().await;
    let (pool, id) = (&fixture.pool, fixture.assigned.id);
    for (offset, rows) in [(0, 0), (5, 2), (10, ROWS)] {
        fixture.fill(rows).await;
        let relay = async |destination| {
            assert_eq!(
                i64::try_from(fixture.relay(destination, &mut RelayPosition::default()).await.len()),
                Ok(rows)
            );
        };
        let mut search = handstamp_tests::dispatcher();
        let reads = [
            ("poll", 100, fixture.reads(fixture.poll(None)).await),
            ("claim", 100, fixture.reads(fixture.claim(offset..offset + 5)).await),
            // A new search reads each due row once, in two pages.
            (
                "scan",
                ROWS + 1_000,
                fixture
                    .reads(async {
                        for _ in 0..2 {
                            fixture.lease(&mut search, &[]).await;
                        }
                    })
                    .await,
            ),
            ("lease", 100, fixture.reads(fixture.lease(&mut search, &[sha256_of_nothing()])).await),
            ("sequences", 100, fixture.reads(async { id_sequences::repair(pool).await.unwrap() }).await),
            (
                "applied",
                100,
                fixture.reads(async { replays::request_applied(pool, &[id]).await.unwrap() }).await,
            ),
            ("parked", 100, fixture.reads(async { replays::count_parked(pool, &[id]).await.unwrap() }).await),
            (
                "retries",
                100,
                fixture
                    .reads(async {
                        handstamp_inbox::dead_letters::unattended::count(pool, id).await.unwrap()
                    })
                    .await,
            ),
            ("stored", 2 * ROWS, fixture.reads(async { backlog::stored(pool, id).await.unwrap() }).await),
            ("sample", 2 * ROWS, fixture.reads(async { backlog::sample(pool, id).await.unwrap() }).await),
            ("depths", 3 * ROWS, fixture.reads(async { outbox::depths(pool).await.unwrap() }).await),
            ("kafka", 5 * ROWS, fixture.reads(relay("kafka")).await),
            ("sink", 5 * ROWS, fixture.reads(relay("billing")).await),
        ];
        assert!(reads.iter().all(|(_, limit, read)| read <= limit), "{rows} rows: {reads:?}");
    }
}

#[tokio::test]
async fn polls_skip_the_rows_that_a_snapshot_keeps() {
    let fixture = Fixture::new().await;
    let _snapshot = fixture.snapshot().await;
    fixture.fill(ROWS).await;
    let churn =
        "UPDATE handstamp.dead_letters SET order_key = NULL, turn = nullif(id % 3, 0), attempts = id % 2
                 WHERE id % 5 = 0;
                 DELETE FROM handstamp.dead_letters; SELECT pg_sleep(2)";
    fixture.execute(churn.to_owned()).await;
    let mut positions = DESTINATIONS.map(|_| RelayPosition::default());
    for (destination, position) in DESTINATIONS.into_iter().zip(&mut positions) {
        fixture.relay(destination, position).await;
    }
    let recent = fixture.poll(None).await.last_ids;
    let mut search = search_with_backoff();
    assert_eq!(fixture.lease(&mut search, &[vec![0]]).await, 0);

    fixture.fill(3).await;
    let polls = async {
        assert_eq!(fixture.poll(Some(recent)).await.work.len(), 4);
        search.expect_more();
        assert_eq!(fixture.lease(&mut search, &[]).await, 3);
        for (destination, position) in DESTINATIONS.into_iter().zip(&mut positions) {
            assert_eq!(fixture.relay(destination, position).await.len(), 3);
        }
    };
    let read = fixture.reads(polls).await;
    assert!(read < 500, "{read}");
}

#[tokio::test]
async fn releasing_a_key_reads_no_backlog() {
    for is_analysed in [false, true] {
        let fixture = Fixture::new().await;
        fixture.fill(2 * ROWS).await;
        fixture
            .execute(format!(
                "UPDATE handstamp.dead_letters SET order_key = 'later', reason = 'blocked', replay_at = NULL
                 WHERE id > {ROWS} + 1;
                 UPDATE handstamp.dead_letters SET order_key = 'later' WHERE id = {ROWS} + 1;
                 INSERT INTO handstamp.blocked (consumer, order_key) VALUES ({}, 'later')",
                fixture.assigned.id.0
            ))
            .await;
        if is_analysed {
            fixture.execute("VACUUM ANALYZE handstamp.dead_letters".to_owned()).await;
        }
        let fail = transitions::mark_dead(&fixture.pool, passable(ROWS + 1), Reason::Rejected, "", 1, None);
        let read = fixture.reads(async { fail.await.unwrap() }).await;
        assert!(read < 100, "analysed: {is_analysed}, read: {read}");
        let queued = "SELECT count(*) FROM {dead_letters} WHERE reason = 'blocked' AND replay_at IS NOT NULL";
        assert_eq!(number(&fixture.database, queued).await, 1);
    }
}

#[tokio::test]
async fn a_failed_replay_reads_no_other_keys_backlog() {
    for order_key in ["NULL", "'other'"] {
        let fixture = Fixture::new().await;
        fixture.fill(ROWS).await;
        fixture
            .execute(format!(
                "UPDATE handstamp.dead_letters
                 SET reason = 'blocked', message_key = 'key', order_key = CASE WHEN id > 2 THEN order_key ELSE {order_key} END"
            ))
            .await;
        fixture.execute("VACUUM ANALYZE handstamp.dead_letters".to_owned()).await;
        // The statement is not cached, so in production it is planned for its values.
        fixture.execute("SET plan_cache_mode = auto".to_owned()).await;
        let fail = transitions::replay_failed(&fixture.pool, 1.into(), Reason::Rejected, "", None);
        let read = fixture.reads(async { fail.await.unwrap() }).await;
        assert!(read < 100, "{order_key}: {read}");
        let cancelled = "SELECT count(*) FROM {dead_letters} WHERE replay_error LIKE 'not tried%'";
        assert_eq!(number(&fixture.database, cancelled).await, i64::from(order_key != "NULL"));
    }
}

#[tokio::test]
async fn the_check_for_overdue_schedules_reads_one_per_consumer() {
    let fixture = Fixture::new().await;
    fixture.execute("ALTER TABLE handstamp.timers SET (autovacuum_enabled = off)".to_owned()).await;
    fixture.execute("VACUUM ANALYZE handstamp.timers".to_owned()).await;
    assert_eq!(schedules::overdue(&fixture.pool).await.unwrap(), []);
    fixture
        .execute(format!(
            "INSERT INTO handstamp.timers (due_ms, next_ms, id, name, consumer, publisher, destination, topic, event_id, headers)
             SELECT 253402300799000, n, n, n, {}, 0, '', '', n, '' FROM generate_series(1, {ROWS}) AS n",
            fixture.assigned.id.0
        ))
        .await;
    let check = async { assert_eq!(schedules::overdue(&fixture.pool).await.unwrap().len(), 1) };
    let read = fixture.reads(check).await;
    assert!(read < 100, "{read}");
}

#[tokio::test]
async fn a_relay_never_scans_a_keys_backlog() {
    let fixture = Fixture::new().await;
    let _snapshot = fixture.snapshot().await;
    let write = |key: i32, rows: i64| {
        fixture.execute(format!(
            "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, headers)
             SELECT 0, 0, n, 'events', int4send({key}), '' FROM generate_series(1, {rows}) AS n;
             INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, headers)
             SELECT 'billing', 0, n, 'events', int4send({key}), '' FROM generate_series(1, {rows}) AS n"
        ))
    };
    let round = async |destination, position: &mut RelayPosition| {
        let round = Round { key_share: 25, ..Round::default() };
        let connections = Connections::of(&fixture.pool);
        let locked = LockedEvents::next_above(&connections, destination, &round, position, Millis(0));
        let locked = locked.await.unwrap().unwrap();
        let sent: Vec<_> = locked.events.iter().map(|event| (event.shard, event.id)).collect();
        assert_eq!(sent.len(), 25 + 1);
        locked.done(&sent, &[]).await.unwrap();
    };
    write(0, ROWS).await;
    let mut positions = DESTINATIONS.map(|_| RelayPosition::default());
    for key in 1..=5 {
        write(key, 1).await;
        for (destination, position) in DESTINATIONS.into_iter().zip(&mut positions) {
            let read = fixture.reads(round(destination, position)).await;
            // A round reads the 2,000 oldest events without their content.
            assert!(read < 2_500, "{destination}, round {key}: {read}");
        }
    }
}

#[tokio::test]
async fn raising_a_floor_reads_neither_a_backlog_nor_all_other_rows() {
    for others in [0, 10_000] {
        let fixture = Fixture::new().await;
        fixture.fill(ROWS).await;
        fixture
            .execute(format!(
                "UPDATE handstamp.dead_letters SET order_key = NULL, replay_at = NULL WHERE id <= {others}"
            ))
            .await;
        fixture.execute("VACUUM handstamp.dead_letters".to_owned()).await;
        let mut search = search_with_backoff();
        for _ in 0..2 {
            fixture.lease(&mut search, &[]).await;
        }
        for _ in 0..12 {
            let lease = async { assert!(fixture.lease(&mut search, &[sha256_of_nothing()]).await > 0) };
            let read = fixture.reads(lease).await;
            assert!(read < 4_000, "{read}");
        }
        assert_eq!(lease_floors(&mut search), [others + 1]);
    }
}

#[tokio::test]
async fn claims_skip_the_progress_that_a_snapshot_keeps() {
    let fixture = Fixture::new().await;
    fixture.claim(0..5).await;
    let _snapshot = fixture.snapshot().await;
    let age = "DO $$ DECLARE address tid := ctid FROM handstamp.progress; BEGIN FOR n IN 1..12000 LOOP
                   UPDATE handstamp.progress SET next = next WHERE ctid = address RETURNING ctid INTO address;
               END LOOP; END $$";
    fixture.execute(age.to_owned()).await;
    let read = fixture.reads(fixture.claim(5..105)).await;
    assert!(read < 100 * 60, "{read}");
    assert_eq!(fixture.assigned.progress().await.next, 105);

    // With these statistics, the planner expects a bitmap scan to be cheaper.
    let analyse = "INSERT INTO handstamp.progress (consumer, topic, partition, cluster, topic_id, next)
                   SELECT consumer, topic, partition + n, cluster, topic_id, 0
                   FROM handstamp.progress, generate_series(1, 5) AS n;
                   ANALYZE handstamp.progress";
    fixture.execute(analyse.to_owned()).await;
    let read = fixture.reads(fixture.claim(105..205)).await;
    assert!(read < 100 * 60, "{read}");
}

#[tokio::test]
async fn an_event_that_commits_late_is_sent_before_its_successor() {
    let fixture = Fixture::new().await;
    for destination in DESTINATIONS {
        let publish = async |connection: &mut PgConnection| {
            Outbox::without_relay()
                .publish(connection, Record::to("events").key("a").via(destination))
                .await
                .unwrap()
        };
        let mut late = holding(&fixture.database, "").await;
        let first = publish(&mut late).await;
        let mut position = RelayPosition::default();
        for _ in 0..3 {
            fixture.fill(1_000).await;
            fixture.relay(destination, &mut position).await;
        }
        late.execute("COMMIT").await.unwrap();
        let second = publish(&mut late).await;
        assert_eq!(fixture.relay(destination, &mut position).await, [first, second]);
    }
}

#[tokio::test]
async fn a_poll_passes_no_dead_letters_or_future_retries() {
    let fixture = Fixture::new().await;
    fixture.poll(None).await;
    fixture
        .execute(format!(
            "INSERT INTO handstamp.dead_letters
             (consumer, reason, error, attempts, source, payload_digest, event_key, headers, replay_at)
         SELECT {}, reason, '', 1, reason, sha256(int4send(n)), int4send(n), '', due
         FROM generate_series(1, 5000) AS n,
              (VALUES ('rejected', NULL), ('failed', now() + interval '1 hour')) AS kinds (reason, due)",
            fixture.assigned.id.0
        ))
        .await;
    let read = fixture.reads(fixture.poll(None)).await;
    assert!(read < 100, "{read}");
}

#[tokio::test]
async fn timers_pass_neither_waiting_ones_nor_those_that_a_snapshot_keeps() {
    let fixture = Fixture::new().await;
    let (pool, outbox) = (&fixture.pool, Outbox::without_relay());
    fixture.execute("ALTER TABLE handstamp.timers SET (autovacuum_enabled = off)".to_owned()).await;
    fixture.execute("VACUUM ANALYZE handstamp.timers".to_owned()).await;
    let round = async |recent: Option<[i64; 3]>, from: i64| {
        assert!(fixture.poll(recent).await.work.iter().all(|(kind, _)| *kind != hints::WorkKind::Timers));
        let mut connection = pool.acquire().await.unwrap();
        for name in ["replaced", "replaced", "cancelled"] {
            let timer = Timer::after(Duration::ZERO, Record::to("events")).name(name);
            outbox.schedule(&mut *connection, timer).await.unwrap();
        }
        assert_eq!(
            outbox.cancel_timer(&mut *connection, TimerName::event("events", "cancelled")).await.unwrap(),
            handstamp::JobCancellation::Cancelled
        );
        drop(connection);
        let oldest = timers::oldest_due(pool, from).await.unwrap().oldest.unwrap();
        assert_eq!(timers::fire(pool, oldest).await.unwrap(), [oldest]);
    };
    let now = timers::oldest_due(pool, 0).await.unwrap().now;
    let fill = |due: i64| {
        fixture.execute(format!(
            "INSERT INTO handstamp.timers (due_ms, id, name, consumer, publisher, destination, topic, event_id, headers)
             SELECT n, n, n, 0, 0, 'kafka', 'events', n, '' FROM generate_series({due}, {due} + {ROWS}) AS n"
        ))
    };
    round(None, 0).await;
    fill(now + 3_600_000).await;
    let read = fixture.reads(round(None, 0)).await;
    assert!(read < 200, "{read}");

    let _snapshot = fixture.snapshot().await;
    fill(now - 3_600_000).await;
    fixture.execute(format!("DELETE FROM handstamp.timers WHERE due_ms < {now}")).await;
    let read = fixture.reads(round(Some([0; 3]), now)).await;
    assert!(read < 200, "{read}");
}

#[tokio::test]
async fn large_jobs_are_leased_in_smaller_numbers() {
    for (bytes, expected) in [(100, (200, false)), (100_000, (84, true))] {
        let fixture = Fixture::new().await;
        fixture.fill(200).await;
        fixture
            .execute(format!(
                "UPDATE handstamp.dead_letters SET order_key = NULL, payload = repeat('x', {bytes})::bytea"
            ))
            .await;
        let mut search = handstamp_tests::dispatcher();
        assert_eq!(fixture.lease_up_to(256, &mut search, &[]).await, expected);
    }
}

/// Parks messages without a key in partition 0, with the ids `1..=rows` and a scheduled retry.
async fn park_many(database: &Database<Store>, assigned: &Assigned<Store>, rows: i64) {
    let task = Task::park_crashed(3);
    assigned.run_task(&Consumer::of::<Credits>(&()), &message_at("first", 0), task).await.unwrap();
    execute(database, "UPDATE {dead_letters} SET reason = 'failed', replay_at = parked_at").await;
    let copy = format!(
        r#"WITH RECURSIVE numbers (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM numbers WHERE n < {rows})
           INSERT INTO {{dead_letters}}
               (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", headers, replay_at)
           SELECT consumer, reason, '', attempts, cluster, topic, topic_id, 0, 1000 + n, headers, replay_at
           FROM numbers, {{dead_letters}}"#
    );
    execute(database, &copy).await;
}

#[tokio::test]
async fn a_dead_letter_that_gains_its_order_key_below_the_floor_still_runs_first() {
    let fixture = Fixture::new().await;
    let message = message_at("first", 0);
    let park = async |order_key| {
        let letter = NewRow {
            tenant: None,
            failed_build: None,
            is_set_apart: false,
            consumer: fixture.assigned.id,
            reason: Reason::Rejected,
            error: "",
            attempts: 1,
            message: &message,
            key: None,
            order_key,
            sequence: None,
            position: None,
            source: "queue",
            unit: 0,
            retry_in: None,
        };
        handstamp_inbox::waiting::park::<Store>(&mut fixture.pool.acquire().await.unwrap(), &letter)
            .await
            .unwrap();
    };
    park(None).await;
    fixture.fill(300).await;
    fixture.execute("DELETE FROM handstamp.dead_letters WHERE id > 1".to_owned()).await;
    let (mut search, key) = (search_with_backoff(), [sha256_of_nothing()]);
    assert_eq!(fixture.lease(&mut search, &key).await, 0);
    assert_eq!(lease_floors(&mut search), [302]);

    park(Some(&key[0])).await;
    fixture.fill(1).await;
    assert_eq!(fixture.lease(&mut search, &key).await, 0);
    fixture.execute("UPDATE handstamp.dead_letters SET replay_at = now() WHERE id = 1".to_owned()).await;
    assert!(fixture.lease(&mut search, &key).await > 0);
}

#[tokio::test]
async fn a_unit_backs_off_without_a_write_to_each_of_its_retries() {
    let fixture = Fixture::new().await;
    let (database, pool, id) = (&fixture.database, &fixture.pool, fixture.assigned.id);
    park_many(database, &fixture.assigned, 5_000).await;
    execute(database, "UPDATE {dead_letters} SET retrying_since = now()").await;
    transitions::back_off_unit(pool, 1, Duration::from_hours(1)).await.unwrap();
    assert_eq!(number(database, "SELECT count(*) FROM {dead_letters} WHERE replay_at > now()").await, 0);

    for (change, leased) in [
        ("taken = 0", 0),
        ("partition = 1 WHERE id = 5000", 1),
        ("unit_rests_until = unit_rests_until - interval '1 hour'", 6),
        ("unit_rests_until = unit_rests_until + interval '1 hour'", 1),
    ] {
        execute(database, &format!("UPDATE {{dead_letters}} SET {change}")).await;
        // Health hides no other unit's retries.
        assert_eq!(backlog::sample(pool, id).await.unwrap().backlog.due.is_some(), leased > 0, "{change}");
        assert_eq!(fixture.lease(&mut handstamp_tests::dispatcher(), &[]).await, leased, "{change}");
    }
    replays::request(pool, &Selection { letters: vec![4_999], ..Selection::default() }).await.unwrap();
    assert_eq!(
        fixture.lease(&mut handstamp_tests::dispatcher(), &[]).await,
        6,
        "an operator's replay ends the rest"
    );
    transitions::back_off_unit(pool, 1, Duration::from_hours(1)).await.unwrap();
    transitions::retry_now(pool, id).await.unwrap();
    assert_eq!(fixture.lease(&mut handstamp_tests::dispatcher(), &[]).await, 6);
}

#[tokio::test]
async fn a_lease_reads_neither_postponed_rows_nor_a_backlog_of_retries() {
    for rows in [1_200, 12_000] {
        let fixture = Fixture::new().await;
        park_many(&fixture.database, &fixture.assigned, rows).await;
        fixture.fill(rows).await;
        let postpone = "UPDATE handstamp.dead_letters SET replay_at = now() + interval '1 hour',
                            order_key = CASE WHEN id % 2 = 0 THEN int8send(id) END WHERE reason = 'stored'";
        fixture.execute(postpone.to_owned()).await;
        fixture.execute("VACUUM handstamp.dead_letters".to_owned()).await;
        let mut search = handstamp_tests::dispatcher();
        fixture.lease(&mut search, &[]).await;
        search.expect_more();
        let work = async {
            assert_eq!(fixture.lease(&mut search, &[]).await, 10);
            transitions::back_off_unit(&fixture.pool, 1, Duration::from_hours(1)).await.unwrap();
            assert_eq!(fixture.lease(&mut search, &[]).await, 0);
            fixture.poll(None).await;
        };
        let read = fixture.reads(work).await;
        assert!(read < 200, "{read} of {rows}");
    }
}

#[tokio::test]
async fn a_scan_skips_the_deleted_rows_of_a_key_once() {
    let fixture = Fixture::new().await;
    fixture.fill(1_200).await;
    let _snapshot = fixture.snapshot().await;
    fixture.execute("DELETE FROM handstamp.dead_letters WHERE id <= 600".to_owned()).await;
    let read = fixture.reads(fixture.lease(&mut handstamp_tests::dispatcher(), &[])).await;
    // The scan reads each row, and then it, the share and the lease look up the first.
    assert!(read < 1_200 + 3 * 600 + 100, "{read}");
}

#[tokio::test]
async fn a_job_costs_no_more_reads_among_a_thousand_times_the_tenants() {
    let mut reads = Vec::new();
    for tenants in [10, 10_000] {
        let fixture = Fixture::new().await;
        fixture
            .execute(format!(
                "UPDATE handstamp.consumers SET has_tenants = true;
                 SELECT handstamp.submit('Credits', '0', key => CASE WHEN n % 7 = 0 THEN n::text END,
                                         headers => jsonb_build_object('tenant', (n % {tenants})::text))
                 FROM generate_series(1, 10000) AS n"
            ))
            .await;
        let limits = handstamp_flow::waiting::TenantLimits { running: Some(3), rate_limit: None };
        let mut search = handstamp_tests::dispatcher_with(Some(limits));
        // The first lease scans the backlog.
        fixture.lease_up_to(1, &mut search, &[]).await;
        let leases = async {
            for _ in 0..5 {
                assert_eq!(fixture.lease_up_to(4, &mut search, &[]).await.0, 4);
            }
        };
        reads.push(fixture.reads(leases).await);
    }
    assert!(reads.iter().all(|reads| *reads < 20 * 20), "{reads:?}");
}
