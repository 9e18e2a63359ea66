use super::audit::AuditStore;
use super::claim::ClaimStore;
use super::consumers::ConsumerStore;
use super::days::DayStore;
use super::dead_letters::DeadLetterStore;
use super::effects::EffectStore;
use super::footprint::FootprintStore;
use super::heartbeats::HeartbeatStore;
use super::held::HeldStore;
use super::inbox_stats::StatsStore;
use super::keys::KeyStore;
use super::leases::LeaseStore;
use super::locks::LockStore;
use super::migrations::MigrationStore;
use super::outbox::OutboxStore;
use super::outbox_admin::OutboxAdminStore;
use super::progress::ProgressStore;
use super::queues::QueueStore;
use super::relay_leases::RelayLeaseStore;
use super::replays::ReplayStore;
use super::results::ResultStore;
use super::retention::RetentionStore;
use super::role::RoleStore;
use super::server::ServerStore;
use super::server_info::ServerInfoStore;
use super::sharing::SharingStore;
use super::sweep::SweepStore;
use super::versions::VersionStore;

/// A database that can hold an inbox: `sqlx::Postgres` or `sqlx::Sqlite`.
///
/// Its supertraits contain all database-specific behavior, one subject each.
pub trait Store:
    ClaimStore
    + EffectStore
    + ConsumerStore
    + DayStore
    + FootprintStore
    + ProgressStore
    + DeadLetterStore
    + ReplayStore
    + MigrationStore
    + RoleStore
    + ServerStore
    + SharingStore
    + ServerInfoStore
    + HeartbeatStore
    + HeldStore
    + QueueStore
    + KeyStore
    + SweepStore
    + AuditStore
    + StatsStore
    + RetentionStore
    + VersionStore
    + OutboxStore
    + OutboxAdminStore
    + RelayLeaseStore
    + LeaseStore
    + LockStore
    + ResultStore
{
}

impl<
    DB: ClaimStore
        + EffectStore
        + ConsumerStore
        + DayStore
        + FootprintStore
        + ProgressStore
        + DeadLetterStore
        + ReplayStore
        + MigrationStore
        + RoleStore
        + ServerStore
        + SharingStore
        + ServerInfoStore
        + HeartbeatStore
        + HeldStore
        + QueueStore
        + KeyStore
        + SweepStore
        + AuditStore
        + StatsStore
        + RetentionStore
        + VersionStore
        + OutboxStore
        + OutboxAdminStore
        + RelayLeaseStore
        + LeaseStore
        + LockStore
        + ResultStore,
> Store for DB
{
}
