use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, query_as};

use crate::db::citus::IS_CITUS;
use crate::db::schema::here;
use crate::transaction::IDLE_MARGIN;
use crate::transaction::claim::Begin;
use handstamp_flow::Millis;

/// How long the server waits for a ROLLBACK. The worker's own timeouts are shorter, so it has given up by then.
const ROLLBACK_IDLE: Limit = 30_000;

/// How long a claim may wait for a lock while it delays the answer to the previous COMMIT.
const CHAINED_LOCK_WAIT: Limit = 50;

/// A cache of a connection's settings outside any transaction.
#[derive(Debug, Default)]
pub enum SessionCache {
    /// The connection has not been used yet.
    #[default]
    None,
    /// The connection has been used once. Its next use reads the settings.
    Met,
    /// The settings have been read.
    Known(Settings),
}

/// A connection's settings, as configured by its role, database or pool.
#[derive(Debug)]
pub struct Settings {
    synchronous_commit: &'static str,
    statement: Limit,
    lock: Limit,
    idle: Limit,
    /// The `client_connection_check_interval` of a transaction.
    client_check: Limit,
    is_serializable: bool,
    /// Whether the database has a trigger or constraint that can run at COMMIT.
    has_deferred_triggers: bool,
    /// Whether sequential scans are on, and a claim can turn them on again. On Citus it would do so on another node.
    can_restore_scans: bool,
}

/// A timeout in milliseconds. 0 disables it.
type Limit = i64;

/// How often a running statement checks that the worker is still connected. Without the check, the statement of a dead
/// worker or a closed connection keeps its keys until it ends.
const CLIENT_CHECK: Limit = 1_000;
/// Servers on some other systems refuse any `client_connection_check_interval` but 0.
const CAN_CHECK_CLIENT: &str = "version() LIKE '%linux%'";

impl SessionCache {
    /// Returns whether the connection is known to default to SERIALIZABLE.
    pub(super) fn is_serializable(&self) -> bool {
        matches!(self, Self::Known(Settings { is_serializable: true, .. }))
    }

    /// Returns whether the database is known to have no trigger or constraint that can run at COMMIT.
    pub(super) fn has_no_deferred_triggers(&self) -> bool {
        matches!(self, Self::Known(Settings { has_deferred_triggers: false, .. }))
    }

    pub(super) fn can_restore_scans(&self) -> bool {
        matches!(self, Self::Known(Settings { can_restore_scans: true, .. }))
    }

    /// Returns the values that [`Self::settings`] sets, if the connection's own are known.
    pub(super) fn local(&self, limit: Duration) -> Option<LocalSettings> {
        let Self::Known(settings) = self else { return None };
        Some(Limits::for_handlers_of(limit).compared_with(settings))
    }

    /// Returns the statements that follow BEGIN. They only tighten settings: shorter timeouts stay, and
    /// `synchronous_commit` is raised to `on` but never lowered from `remote_apply`.
    ///
    /// On a connection's first use, the server compares the values in SQL, which costs more than BEGIN itself. The
    /// second use reads and caches the settings, so that the client can compare them.
    pub(super) async fn settings(
        &mut self,
        connection: &mut PgConnection,
        Begin { limit, opening, .. }: Begin,
    ) -> sqlx::Result<String> {
        let limits = Limits::for_handlers_of(limit);
        Ok(match self {
            Self::None => {
                *self = Self::Met;
                // Other transactions must also work on an older schema.
                if opening.is_claim() {
                    limits.compared_by_procedure()
                } else {
                    limits.compared_by_the_server()
                }
            }
            Self::Met => {
                let settings = Settings::read(connection).await?;
                let begin = limits.compared_with(&settings).statements();
                *self = Self::Known(settings);
                begin
            }
            Self::Known(settings) => limits.compared_with(settings).statements(),
        })
    }
}

impl Settings {
    async fn read(connection: &mut PgConnection) -> sqlx::Result<Self> {
        let limits = ["statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"]
            .map(|setting| format!("({})::int8", in_milliseconds(setting)));
        let read = format!(
            "SELECT current_setting('synchronous_commit') = 'remote_apply', {},
                    coalesce(LEAST(nullif({}, 0), CASE WHEN {CAN_CHECK_CLIENT} THEN {CLIENT_CHECK} END), 0)::int8,
                    current_setting('default_transaction_isolation') = 'serializable',
                    EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable),
                    current_setting('enable_seqscan') = 'on' AND current_setting('enable_bitmapscan') = 'on'
                        AND NOT {IS_CITUS}",
            limits.join(", "),
            in_milliseconds("client_connection_check_interval")
        );
        let (
            remote_apply,
            statement,
            lock,
            idle,
            client_check,
            is_serializable,
            has_deferred_triggers,
            can_restore_scans,
        ) = query_as(AssertSqlSafe(read)).fetch_one(connection).await?;
        let synchronous_commit = if remote_apply { "remote_apply" } else { "on" };
        Ok(Self {
            synchronous_commit,
            statement,
            lock,
            idle,
            client_check,
            is_serializable,
            has_deferred_triggers,
            can_restore_scans,
        })
    }
}

/// The values that a transaction sets for itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalSettings {
    synchronous_commit: &'static str,
    statement: Limit,
    lock: Limit,
    idle: Limit,
    client_check: Limit,
}

impl LocalSettings {
    fn statements(self) -> String {
        let Self { synchronous_commit, statement, lock, idle, client_check } = self;
        format!(
            "SET LOCAL synchronous_commit = {synchronous_commit}; SET LOCAL statement_timeout = {statement}; \
             SET LOCAL lock_timeout = {lock}; SET LOCAL idle_in_transaction_session_timeout = {idle}; \
             SET LOCAL client_connection_check_interval = {client_check}"
        )
    }

    /// Returns the arguments `lock_ms` and `settings` of `handstamp.claim_one`.
    pub(super) fn for_chain(self) -> (String, String) {
        let Self { synchronous_commit, statement, lock, idle, client_check } = self;
        let wait = lock.min(CHAINED_LOCK_WAIT);
        (format!("'{lock}'"), format!("'{{{synchronous_commit},{statement},{wait},{idle},{client_check}}}'"))
    }
}

/// A transaction's server-side timeouts.
struct Limits {
    statement: Limit,
    lock: Limit,
    idle: Limit,
}

impl Limits {
    /// Derives the statement and idle timeouts so that the handler's own timeout fires first. The lock timeout is
    /// fixed, but stays below the connection's own statement timeout, which would count as the handler's failure.
    fn for_handlers_of(limit: Duration) -> Self {
        // These settings accept at most `i32::MAX`.
        let milliseconds = |more: Duration| {
            let limit = limit.saturating_add(more).as_millis();
            Limit::from(i32::try_from(limit).unwrap_or(i32::MAX))
        };
        Self { statement: milliseconds(Duration::from_secs(1)), lock: 5_000, idle: milliseconds(IDLE_MARGIN) }
    }

    fn compared_with(&self, settings: &Settings) -> LocalSettings {
        let Settings { synchronous_commit, statement, lock, idle, client_check, .. } = *settings;
        LocalSettings {
            synchronous_commit,
            statement: shorter(self.statement, statement),
            lock: shorter(shorter(self.lock, lock), statement - statement / 4),
            idle: shorter(self.idle, idle),
            client_check,
        }
    }

    fn compared_by_procedure(&self) -> String {
        let Self { statement, lock, idle } = self;
        format!("CALL {}({statement}, {lock}, {idle}, {CLIENT_CHECK})", here("handstamp.limit_transaction"))
    }

    fn compared_by_the_server(&self) -> String {
        let statement = at_most("statement_timeout", self.statement);
        let lock = format!(
            "set_config('lock_timeout', LEAST({}, nullif({}, 0), nullif(ceil({} * 0.75), 0))::int4::text, true)",
            self.lock,
            in_milliseconds("lock_timeout"),
            in_milliseconds("statement_timeout")
        );
        let idle = at_most("idle_in_transaction_session_timeout", self.idle);
        let client_check = at_most("client_connection_check_interval", CLIENT_CHECK);
        // The lock timeout comes first, because it reads the connection's own statement timeout.
        format!(
            "SELECT set_config('synchronous_commit', CASE current_setting('synchronous_commit') \
             WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true), {lock}, {statement}, {idle}, \
             CASE WHEN {CAN_CHECK_CLIENT} THEN {client_check} END"
        )
    }
}

/// Runs a script that ends with BEGIN, for a transaction that only waits to be rolled back. The server ends it if the
/// ROLLBACK never arrives.
pub(super) async fn begin_for_rollback(connection: &mut PgConnection, script: &str) -> sqlx::Result<()> {
    let idle = at_most("idle_in_transaction_session_timeout", ROLLBACK_IDLE);
    connection.execute(AssertSqlSafe(format!("{script}; SELECT {idle}"))).await.map(drop)
}

fn shorter(ours: Limit, theirs: Limit) -> Limit {
    if theirs > 0 { ours.min(theirs) } else { ours }
}

fn in_milliseconds(setting: &str) -> String {
    format!("extract(epoch FROM current_setting('{setting}')::interval) * 1000")
}

/// Parses a timeout of less than a minute, as the server prints it. Returns `None` if it is disabled.
pub(super) fn milliseconds(setting: &str) -> Option<Millis> {
    let seconds = || Some(setting.strip_suffix('s')?.parse::<u64>().ok()? * 1_000);
    setting.strip_suffix("ms").map_or_else(seconds, |number| number.parse().ok()).map(Millis)
}

fn at_most(setting: &str, milliseconds: Limit) -> String {
    format!(
        "set_config('{setting}', CASE WHEN current_setting('{setting}')::interval > interval '0' AND \
         current_setting('{setting}')::interval < interval '{milliseconds} ms' THEN \
         current_setting('{setting}') ELSE '{milliseconds}ms' END, true)"
    )
}
