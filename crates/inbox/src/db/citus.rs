//! Detects Citus, and the setups of it that break the guarantee.
//!
//! `inbox` is either a local table in Citus's metadata or distributed by `key`. All other tables are ordinary tables on
//! the coordinator. In both layouts a claim makes Citus commit in two phases.

use sqlx::postgres::PgRow;
use sqlx::{PgConnection, Row as _};

use super::schema::{here, query, query_scalar};
use super::{CitusRefusal, expand};

/// A column that says whether the database has the Citus extension.
pub(crate) const IS_CITUS: &str = "to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL AS is_citus";

/// Selects the columns of a [`Cluster`]. It reads only catalogs, so it needs no privileges.
pub(crate) const CLUSTER: &str = "
WITH tables AS (
    SELECT relname::text AS name, CASE
        WHEN logicalrelid IS NULL THEN 'ordinary'
        WHEN repmodel <> 's' THEN 'other'
        WHEN partmethod = 'n' THEN CASE colocationid WHEN 0 THEN 'local' ELSE 'single shard' END
        WHEN partmethod = 'h' AND column_to_column_name(logicalrelid, partkey) = 'key'
             AND (SELECT count(*) FROM pg_catalog.pg_dist_shard s WHERE s.logicalrelid = p.logicalrelid) > 1 THEN 'by key'
        ELSE 'other' END AS kind
    FROM pg_catalog.pg_class c LEFT JOIN pg_catalog.pg_dist_partition p ON logicalrelid = c.oid
    WHERE c.relnamespace = to_regnamespace('handstamp') AND (logicalrelid IS NOT NULL OR relname = 'inbox')
)
SELECT EXISTS (SELECT FROM pg_catalog.pg_dist_local_group WHERE groupid <> 0) AS is_worker_node,
       EXISTS (SELECT FROM pg_catalog.pg_dist_node WHERE groupid <> 0) AS has_worker_nodes,
       current_setting('citus.propagate_set_commands') <> 'none' AS propagates_settings,
       current_setting('citus.task_assignment_policy') = 'round-robin' AS rotates_tasks,
       (SELECT kind FROM tables WHERE name = 'inbox') AS inbox,
       ARRAY (SELECT name FROM tables WHERE name <> 'inbox' ORDER BY name) AS others";

/// A Citus cluster, as one connection sees it.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub(crate) struct Cluster {
    is_worker_node: bool,
    has_worker_nodes: bool,
    propagates_settings: bool,
    rotates_tasks: bool,
    /// The `kind` that [`CLUSTER`] gives `inbox`, if the table exists.
    inbox: Option<String>,
    /// Our other tables that are in Citus's metadata.
    others: Vec<String>,
}

impl Cluster {
    /// Returns `None` if the database does not have Citus.
    pub(crate) async fn detect(connection: &mut PgConnection) -> sqlx::Result<Option<Self>> {
        if !is_installed(connection).await? {
            return Ok(None);
        }
        Self::read(&query(CLUSTER).fetch_one(connection).await?).map(Some)
    }

    pub(crate) fn read(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            is_worker_node: row.try_get("is_worker_node")?,
            has_worker_nodes: row.try_get("has_worker_nodes")?,
            propagates_settings: row.try_get("propagates_settings")?,
            rotates_tasks: row.try_get("rotates_tasks")?,
            inbox: row.try_get("inbox")?,
            others: row.try_get("others")?,
        })
    }

    /// Returns why no consumer can run on the cluster or, with `by_day`, none that has daily tables.
    pub(crate) fn refusals(&self, by_day: bool) -> Vec<CitusRefusal> {
        if self.is_worker_node {
            return vec![CitusRefusal {
                subject: "the server is a Citus worker node".to_owned(),
                reason: "offsets and dead letters are stored on the coordinator",
                remedy: "Connect to the coordinator".to_owned(),
            }];
        }
        let propagation = self.propagates_settings.then(|| CitusRefusal {
            subject: "`citus.propagate_set_commands` is on".to_owned(),
            reason: "Citus would repeat whole multi-statement queries on its nodes, which can stall workers",
            remedy: "Run `ALTER ROLE … SET citus.propagate_set_commands = 'none'` for the service's role"
                .to_owned(),
        });
        let rotation = self.rotates_tasks.then(|| CitusRefusal {
            subject: "`citus.task_assignment_policy` is `round-robin`".to_owned(),
            reason: "Citus would run part of a claim on a node, which reports the wrong transaction",
            remedy: "Run `ALTER ROLE … SET citus.task_assignment_policy = 'greedy'` for the service's role"
                .to_owned(),
        });
        let days = (by_day && self.has_worker_nodes).then(|| CitusRefusal {
            subject: "`inbox = by_day` does not work on Citus".to_owned(),
            reason: "Citus cannot manage two levels of partitions, so their keys would not commit atomically \
                     with writes on its nodes",
            remedy: "Remove the option and, if the consumer has run before, run \
                     `handstamp consumers move NAME --one-table`"
                .to_owned(),
        });
        [propagation, rotation, self.layout_refusal(), days].into_iter().flatten().collect()
    }

    fn layout_refusal(&self) -> Option<CitusRefusal> {
        let (schema, inbox) = (here("handstamp"), here("handstamp.inbox"));
        let distribute = format!("`SELECT create_distributed_table('{inbox}', 'key')`");
        // Citus cannot undistribute a table that has an identity column.
        let restore = format!(
            "Stop the workers, save the schema with `pg_dump --schema {schema}`, drop it and restore it, then run \
             {distribute}"
        );
        let (subject, reason, remedy) = match (self.inbox.as_deref()?, self.others.first()) {
            ("single shard", Some(_)) => (
                format!("Citus distributes the schema {schema}"),
                "Citus cannot run the statements for claims, offsets, replays, leases and the outbox there",
                restore,
            ),
            (_, Some(_)) => (
                format!("Citus manages {schema}.{}", self.others.join(&format!(", {schema}."))),
                "only the table `inbox` can be in Citus's metadata",
                restore,
            ),
            ("ordinary", None) if self.has_worker_nodes => (
                format!("{inbox} is not in Citus's metadata"),
                "Citus would commit a handler's writes on one node before the key, so a coordinator crash \
                 could apply a message twice",
                format!(
                    "Run `SELECT citus_add_local_table_to_metadata('{inbox}')` to keep it on the coordinator, \
                     or {distribute}"
                ),
            ),
            ("ordinary" | "local" | "by key", None) => return None,
            (_, None) => (
                format!("{inbox} is not distributed by `key` into several unreplicated shards"),
                "claims and sweeps rely on that layout to commit atomically with the coordinator's tables",
                format!(
                    "Run `SELECT undistribute_table('{inbox}')`, then {distribute} with `citus.shard_count` \
                     above 1 and `citus.shard_replication_factor` at 1"
                ),
            ),
        };
        Some(CitusRefusal { subject, reason, remedy })
    }
}

/// Returns the total size of the inbox's shards in bytes, or `None` if Citus does not manage it.
pub(crate) async fn inbox_size(connection: &mut PgConnection) -> sqlx::Result<Option<i64>> {
    if !is_installed(connection).await? {
        return Ok(None);
    }
    query_scalar(
        "SELECT citus_relation_size(logicalrelid) FROM pg_catalog.pg_dist_partition
         WHERE logicalrelid = 'handstamp.inbox'::regclass",
    )
    .fetch_optional(connection)
    .await
}

/// Returns the number of pages in each shard of the inbox, which has none unless Citus manages it.
///
/// Citus opens a connection for each shard. If one fails, its result is the error's text, which fails the cast.
pub(crate) async fn shard_pages(connection: &mut PgConnection) -> sqlx::Result<Vec<i64>> {
    if !is_installed(connection).await? {
        return Ok(Vec::new());
    }
    query_scalar(
        "SELECT result::int8 / current_setting('block_size')::int8
         FROM run_command_on_shards('handstamp.inbox', 'SELECT pg_relation_size(%L)', parallel => false)
         WHERE EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = 'handstamp.inbox'::regclass)",
    )
    .fetch_all(connection)
    .await
}

async fn is_installed(connection: &mut PgConnection) -> sqlx::Result<bool> {
    query_scalar(expand!("SELECT {is_citus}", &[("is_citus", IS_CITUS)])).fetch_one(connection).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(inbox: &str) -> Cluster {
        Cluster {
            is_worker_node: false,
            has_worker_nodes: true,
            propagates_settings: false,
            rotates_tasks: false,
            inbox: Some(inbox.to_owned()),
            others: Vec::new(),
        }
    }

    #[test]
    fn only_two_layouts_are_accepted() {
        let kinds = [("local", 0), ("by key", 0), ("ordinary", 1), ("single shard", 1), ("other", 1)];
        for (inbox, refusals) in kinds {
            assert_eq!(cluster(inbox).refusals(false).len(), refusals, "{inbox}");
        }
    }

    #[test]
    fn a_worker_node_is_refused() {
        let refusals = Cluster { is_worker_node: true, ..cluster("by key") }.refusals(false);
        assert_eq!(refusals[0].remedy, "Connect to the coordinator");
    }

    #[test]
    fn a_cluster_of_one_server_needs_no_setup() {
        assert!(Cluster { has_worker_nodes: false, ..cluster("ordinary") }.refusals(true).is_empty());
    }

    #[test]
    fn missing_tables_are_left_to_the_schema_check() {
        assert!(Cluster { inbox: None, ..cluster("local") }.refusals(false).is_empty());
    }
}
