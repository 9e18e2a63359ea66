//! Checks PostgreSQL's physical and logical replication.

use super::Finding;
use super::settings::quoted;
use handstamp_inbox::server::server_info::PostgresInfo;

pub(super) fn evaluate(facts: &PostgresInfo) -> impl Iterator<Item = Finding> {
    let missing = facts.missing_standbys.iter().map(|names| {
        Finding::danger(
            "synchronous_standby",
            format!("no standby confirms commits (synchronous_standby_names = {})", quoted(names)),
            "every commit waits, so nothing is applied, confirmed or sent",
            "Restore the standby, or remove it from `synchronous_standby_names`. Do not cancel the waiting commits",
        )
    });
    let standbys = facts.asynchronous_standbys.iter().map(|name| {
        Finding::warning(
            "asynchronous_standby",
            format!("standby {} replicates asynchronously", quoted(name)),
            "promoting it can lose committed transactions. Workers reapply those messages from Kafka, but external calls \
             may be repeated, and acknowledged webhooks and `apply` calls are lost",
            "Add it to `synchronous_standby_names` if it is a failover target",
        )
    });
    let publications = facts.daily_table_publications.iter().map(|name| {
        Finding::warning(
            "publication",
            format!("publication {} includes the daily inbox tables", quoted(name)),
            "`inbox = by_day` creates a table for each day, and logical replication does not copy DDL: a PostgreSQL \
             subscriber stops at the first row that it has no table for",
            "Publish only your own tables, or run `handstamp consumers move NAME --one-table`",
        )
    });
    missing.chain(standbys).chain(publications)
}
