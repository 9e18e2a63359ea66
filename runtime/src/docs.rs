// The index is this module's own page, so it cannot use the link definitions in `page!`.
//! [adopting]: crate::docs::adopting
//! [architecture]: crate::docs::architecture
//! [attribute]: crate::idempotent
//! [avro]: crate::docs::avro
//! [batching]: crate::docs::batching
//! [benchmarks]: crate::docs::benchmarks
//! [cli]: crate::docs::cli
//! [comparison]: crate::docs::comparison
//! [console]: crate::docs::console
//! [database]: crate::docs::database
//! [debezium]: crate::docs::debezium
//! [decisions]: crate::docs::decisions
//! [erasure]: crate::docs::erasure
//! [event-types]: crate::docs::event_types
//! [expansion]: crate::docs::expansion
//! [external-calls]: crate::docs::external_calls
//! [failures]: crate::docs::failures
//! [faq]: crate::docs::faq
//! [features]: crate::docs::features
//! [first-job]: crate::docs::first_job
//! [formats]: crate::docs::formats
//! [getting-started]: crate::docs::getting_started
//! [glossary]: crate::docs::glossary
//! [job-outcomes]: crate::docs::job_outcomes
//! [job-recipes]: crate::docs::job_recipes
//! [jobs]: crate::docs::jobs
//! [jobs#run-a-campaign]: crate::docs::jobs#run-a-campaign
//! [keys]: crate::docs::keys
//! [limitations]: crate::docs::limitations
//! [mechanisms]: crate::docs::mechanisms
//! [metrics]: crate::docs::metrics
//! [nats]: crate::docs::nats
//! [operations]: crate::docs::operations
//! [operations#database-restore-and-failover]: crate::docs::operations#database-restore-and-failover
//! [plain-sql]: crate::docs::plain_sql
//! [pooler]: crate::docs::pooler
//! [pubsub]: crate::docs::pubsub
//! [rabbitmq]: crate::docs::rabbitmq
//! [rebuilding]: crate::docs::rebuilding
//! [redis]: crate::docs::redis
//! [repositioning]: crate::docs::repositioning
//! [requests]: crate::docs::requests
//! [retention]: crate::docs::retention
//! [runbook]: crate::docs::runbook
//! [scaling]: crate::docs::scaling
//! [schedules]: crate::docs::schedules
//! [sea-orm]: crate::docs::sea_orm
//! [security]: crate::docs::security
//! [service-bus]: crate::docs::service_bus
//! [services]: crate::docs::services
//! [share-groups]: crate::docs::share_groups
//! [sources]: crate::docs::sources
//! [sqs]: crate::docs::sqs
//! [tenants]: crate::docs::tenants
//! [testing]: crate::docs::testing
//! [timers]: crate::docs::timers
//! [upgrading]: crate::docs::upgrading
//! [verification]: crate::docs::verification
//! [versions]: crate::docs::versions
//! [webhooks]: crate::docs::webhooks
//! [writing-a-source]: crate::docs::writing_a_source
//!
#![doc = include_str!(concat!(env!("HANDSTAMP_DOCS"), "/README.md"))]

/// Includes a page of `docs/` as a module.
///
/// Pages define their link labels as file names. Markdown uses the first definition of a label, so the ones
/// here take precedence in rustdoc. `tests/scripts/links` checks that none is missing.
macro_rules! page {
    ($module:ident, $file:literal) => {
        #[doc = "[adopting]: crate::docs::adopting"]
        #[doc = "[architecture]: crate::docs::architecture"]
        #[doc = "[attribute]: crate::idempotent"]
        #[doc = "[avro]: crate::docs::avro"]
        #[doc = "[batching#slow-handlers]: crate::docs::batching#slow-handlers"]
        #[doc = "[batching#wait-for-fuller-batches]: crate::docs::batching#wait-for-fuller-batches"]
        #[doc = "[batching#values-of-order]: crate::docs::batching#values-of-order"]
        #[doc = "[batching#ordering]: crate::docs::batching#ordering"]
        #[doc = "[batching#what-a-batch-shares]: crate::docs::batching#what-a-batch-shares"]
        #[doc = "[batching]: crate::docs::batching"]
        #[doc = "[batching#savepoints]: crate::docs::batching#savepoints"]
        #[doc = "[benchmarks#jobs]: crate::docs::benchmarks#jobs"]
        #[doc = "[benchmarks]: crate::docs::benchmarks"]
        #[doc = "[cli#incidents]: crate::docs::cli#incidents"]
        #[doc = "[cli#jobs]: crate::docs::cli#jobs"]
        #[doc = "[cli#outbox]: crate::docs::cli#outbox"]
        #[doc = "[cli]: crate::docs::cli"]
        #[doc = "[cli#repairs]: crate::docs::cli#repairs"]
        #[doc = "[cli#dead-letters]: crate::docs::cli#dead-letters"]
        #[doc = "[comparison]: crate::docs::comparison"]
        #[doc = "[console]: crate::docs::console"]
        #[doc = "[database#connections]: crate::docs::database#connections"]
        #[doc = "[database#several-services]: crate::docs::database#several-services"]
        #[doc = "[database]: crate::docs::database"]
        #[doc = "[debezium]: crate::docs::debezium"]
        #[doc = "[decisions]: crate::docs::decisions"]
        #[doc = "[event-types]: crate::docs::event_types"]
        #[doc = "[erasure]: crate::docs::erasure"]
        #[doc = "[expansion]: crate::docs::expansion"]
        #[doc = "[external-calls#resolve-a-call-in-doubt]: crate::docs::external_calls#resolve-a-call-in-doubt"]
        #[doc = "[external-calls#the-idempotency-keys-format]: crate::docs::external_calls#the-idempotency-keys-format"]
        #[doc = "[external-calls#unknown-outcomes]: crate::docs::external_calls#unknown-outcomes"]
        #[doc = "[job-outcomes#a-failure-job-after-a-restore]: crate::docs::job_outcomes#a-failure-job-after-a-restore"]
        #[doc = "[jobs#submit-a-job-only-once]: crate::docs::jobs#submit-a-job-only-once"]
        #[doc = "[webhooks#responses]: crate::docs::webhooks#responses"]
        #[doc = "[external-calls#declines]: crate::docs::external_calls#declines"]
        #[doc = "[external-calls#call-a-service]: crate::docs::external_calls#call-a-service"]
        #[doc = "[external-calls#many-calls-at-once]: crate::docs::external_calls#many-calls-at-once"]
        #[doc = "[external-calls#when-results-cannot-be-recorded]: crate::docs::external_calls#when-results-cannot-be-recorded"]
        #[doc = "[external-calls#publish-events]: crate::docs::external_calls#publish-events"]
        #[doc = "[external-calls#stay-within-a-providers-rate-limit]: crate::docs::external_calls#stay-within-a-providers-rate-limit"]
        #[doc = "[external-calls]: crate::docs::external_calls"]
        #[doc = "[external-calls#publish-to-another-broker]: crate::docs::external_calls#publish-to-another-broker"]
        #[doc = "[failures#circuit-breaker]: crate::docs::failures#circuit-breaker"]
        #[doc = "[failures#replay-order]: crate::docs::failures#replay-order"]
        #[doc = "[failures#postpone-a-message]: crate::docs::failures#postpone-a-message"]
        #[doc = "[failures]: crate::docs::failures"]
        #[doc = "[failures#dead-letters]: crate::docs::failures#dead-letters"]
        #[doc = "[failures#final-answers]: crate::docs::failures#final-answers"]
        #[doc = "[keys#collisions]: crate::docs::keys#collisions"]
        #[doc = "[failures#deploy-a-fix]: crate::docs::failures#deploy-a-fix"]
        #[doc = "[failures#park-limit]: crate::docs::failures#park-limit"]
        #[doc = "[faq#how-do-i-handle-an-expected-sql-error]: crate::docs::faq#how-do-i-handle-an-expected-sql-error"]
        #[doc = "[faq]: crate::docs::faq"]
        #[doc = "[features]: crate::docs::features"]
        #[doc = "[first-job]: crate::docs::first_job"]
        #[doc = "[formats]: crate::docs::formats"]
        #[doc = "[formats#avro]: crate::docs::formats#avro"]
        #[doc = "[getting-started#handle-several-event-types]: crate::docs::getting_started#handle-several-event-types"]
        #[doc = "[getting-started]: crate::docs::getting_started"]
        #[doc = "[getting-started#charge-or-cancel]: crate::docs::getting_started#charge-or-cancel"]
        #[doc = "[getting-started#deploy]: crate::docs::getting_started#deploy"]
        #[doc = "[getting-started#publish-from-an-endpoint]: crate::docs::getting_started#publish-from-an-endpoint"]
        #[doc = "[getting-started#receive-payments]: crate::docs::getting_started#receive-payments"]
        #[doc = "[getting-started#test-it]: crate::docs::getting_started#test-it"]
        #[doc = "[glossary]: crate::docs::glossary"]
        #[doc = "[job-outcomes]: crate::docs::job_outcomes"]
        #[doc = "[job-recipes#debounce-a-job]: crate::docs::job_recipes#debounce-a-job"]
        #[doc = "[job-recipes]: crate::docs::job_recipes"]
        #[doc = "[job-outcomes#react-to-a-final-failure]: crate::docs::job_outcomes#react-to-a-final-failure"]
        #[doc = "[jobs#run-a-campaign]: crate::docs::jobs#run-a-campaign"]
        #[doc = "[jobs]: crate::docs::jobs"]
        #[doc = "[keys]: crate::docs::keys"]
        #[doc = "[limitations#features]: crate::docs::limitations#features"]
        #[doc = "[limitations]: crate::docs::limitations"]
        #[doc = "[mechanisms#unrecorded-calls]: crate::docs::mechanisms#unrecorded-calls"]
        #[doc = "[mechanisms#remaining-delays]: crate::docs::mechanisms#remaining-delays"]
        #[doc = "[mechanisms#round-trips]: crate::docs::mechanisms#round-trips"]
        #[doc = "[mechanisms#share-group-rereads]: crate::docs::mechanisms#share-group-rereads"]
        #[doc = "[mechanisms]: crate::docs::mechanisms"]
        #[doc = "[mechanisms#circuit-breaker]: crate::docs::mechanisms#circuit-breaker"]
        #[doc = "[mechanisms#crashes]: crate::docs::mechanisms#crashes"]
        #[doc = "[mechanisms#database-outages]: crate::docs::mechanisms#database-outages"]
        #[doc = "[mechanisms#lock-contention]: crate::docs::mechanisms#lock-contention"]
        #[doc = "[mechanisms#shared-transactions]: crate::docs::mechanisms#shared-transactions"]
        #[doc = "[mechanisms#lock-waits]: crate::docs::mechanisms#lock-waits"]
        #[doc = "[mechanisms#log-truncation]: crate::docs::mechanisms#log-truncation"]
        #[doc = "[mechanisms#queue-buffers]: crate::docs::mechanisms#queue-buffers"]
        #[doc = "[mechanisms#relay-rounds]: crate::docs::mechanisms#relay-rounds"]
        #[doc = "[mechanisms#stalls]: crate::docs::mechanisms#stalls"]
        #[doc = "[metrics]: crate::docs::metrics"]
        #[doc = "[nats]: crate::docs::nats"]
        #[doc = "[nats#start-position]: crate::docs::nats#start-position"]
        #[doc = "[operations#recover-the-sources]: crate::docs::operations#recover-the-sources"]
        #[doc = "[operations#startup-and-shutdown]: crate::docs::operations#startup-and-shutdown"]
        #[doc = "[operations]: crate::docs::operations"]
        #[doc = "[operations#database-restore-and-failover]: crate::docs::operations#database-restore-and-failover"]
        #[doc = "[operations#health-from-outcomes]: crate::docs::operations#health-from-outcomes"]
        #[doc = "[operations#pause-a-consumer]: crate::docs::operations#pause-a-consumer"]
        #[doc = "[plain-sql]: crate::docs::plain_sql"]
        #[doc = "[pooler]: crate::docs::pooler"]
        #[doc = "[pubsub]: crate::docs::pubsub"]
        #[doc = "[rabbitmq]: crate::docs::rabbitmq"]
        #[doc = "[rebuilding]: crate::docs::rebuilding"]
        #[doc = "[redis]: crate::docs::redis"]
        #[doc = "[repositioning]: crate::docs::repositioning"]
        #[doc = "[requests]: crate::docs::requests"]
        #[doc = "[retention]: crate::docs::retention"]
        #[doc = "[runbook]: crate::docs::runbook"]
        #[doc = "[runbook#repair-after-a-bug]: crate::docs::runbook#repair-after-a-bug"]
        #[doc = "[runbook#handstamppartitionsrefused]: crate::docs::runbook#handstamppartitionsrefused"]
        #[doc = "[runbook#handstamppartitionsunread]: crate::docs::runbook#handstamppartitionsunread"]
        #[doc = "[scaling]: crate::docs::scaling"]
        #[doc = "[scaling#shared-pool]: crate::docs::scaling#shared-pool"]
        #[doc = "[sea-orm]: crate::docs::sea_orm"]
        #[doc = "[security]: crate::docs::security"]
        #[doc = "[security#postgresql]: crate::docs::security#postgresql"]
        #[doc = "[service-bus]: crate::docs::service_bus"]
        #[doc = "[services]: crate::docs::services"]
        #[doc = "[services#data-layers]: crate::docs::services#data-layers"]
        #[doc = "[services#wrap-each-handler-call]: crate::docs::services#wrap-each-handler-call"]
        #[doc = "[share-groups]: crate::docs::share_groups"]
        #[doc = "[sources]: crate::docs::sources"]
        #[doc = "[sources#environments]: crate::docs::sources#environments"]
        #[doc = "[sources#delivery-limits]: crate::docs::sources#delivery-limits"]
        #[doc = "[sources#direct-calls]: crate::docs::sources#direct-calls"]
        #[doc = "[sources#move-from-kafka-to-a-queue]: crate::docs::sources#move-from-kafka-to-a-queue"]
        #[doc = "[sources#partitioner]: crate::docs::sources#partitioner"]
        #[doc = "[sources#queues]: crate::docs::sources#queues"]
        #[doc = "[sources#start-position]: crate::docs::sources#start-position"]
        #[doc = "[sources#what-needs-a-worker]: crate::docs::sources#what-needs-a-worker"]
        #[doc = "[sqs]: crate::docs::sqs"]
        #[doc = "[table_source]: crate::docs::table_source"]
        #[doc = "[tenants]: crate::docs::tenants"]
        #[doc = "[testing]: crate::docs::testing"]
        #[doc = "[schedules#change-or-remove-a-schedule]: crate::docs::schedules#change-or-remove-a-schedule"]
        #[doc = "[schedules]: crate::docs::schedules"]
        #[doc = "[timers]: crate::docs::timers"]
        #[doc = "[upgrading]: crate::docs::upgrading"]
        #[doc = "[upgrading#add-a-consumer]: crate::docs::upgrading#add-a-consumer"]
        #[doc = "[upgrading#change-a-handler]: crate::docs::upgrading#change-a-handler"]
        #[doc = "[upgrading#rename-or-remove-a-handler-that-has-jobs]: crate::docs::upgrading#rename-or-remove-a-handler-that-has-jobs"]
        #[doc = "[verification]: crate::docs::verification"]
        #[doc = "[versions]: crate::docs::versions"]
        #[doc = "[webhooks]: crate::docs::webhooks"]
        #[doc = "[writing-a-source]: crate::docs::writing_a_source"]
        #[doc = ""]
        #[doc = include_str!(concat!(env!("HANDSTAMP_DOCS"), "/", $file))]
        pub mod $module {}
    };
}

page!(adopting, "operations/adopting.md");
page!(architecture, "internals/architecture.md");
#[cfg(any(not(doctest), feature = "avro"))]
page!(avro, "guide/avro.md");
page!(batching, "reference/batching.md");
page!(benchmarks, "reference/benchmarks.md");
page!(cli, "operations/cli.md");
page!(comparison, "guide/comparison.md");
page!(console, "operations/console.md");
page!(database, "operations/database.md");
page!(debezium, "sources/debezium.md");
page!(decisions, "guide/decisions.md");
page!(event_types, "guide/event-types.md");
page!(erasure, "operations/erasure.md");
page!(expansion, "internals/expansion.md");
page!(external_calls, "reference/external-calls.md");
page!(failures, "reference/failures.md");
page!(faq, "guide/faq.md");
page!(features, "reference/features.md");
page!(first_job, "guide/first-job.md");
page!(formats, "reference/formats.md");
page!(getting_started, "guide/getting-started.md");
page!(glossary, "reference/glossary.md");
page!(job_outcomes, "reference/job-outcomes.md");
#[cfg(any(not(doctest), all(feature = "testing", feature = "sqlite")))]
page!(job_recipes, "guide/job-recipes.md");
page!(jobs, "reference/jobs.md");
page!(keys, "reference/keys.md");
page!(limitations, "reference/limitations.md");
page!(mechanisms, "internals/mechanisms.md");
page!(metrics, "operations/metrics.md");
page!(operations, "operations/operations.md");
page!(plain_sql, "guide/plain-sql.md");
page!(pooler, "operations/pooler.md");
page!(rebuilding, "operations/rebuilding.md");
page!(repositioning, "operations/repositioning.md");
#[cfg(any(not(doctest), feature = "http"))]
page!(requests, "reference/requests.md");
page!(retention, "operations/retention.md");
page!(runbook, "operations/runbook.md");
page!(scaling, "operations/scaling.md");
#[cfg(any(not(doctest), feature = "sea-orm"))]
page!(sea_orm, "guide/sea-orm.md");
page!(security, "operations/security.md");
page!(services, "reference/services.md");
page!(sources, "sources/sources.md");
page!(tenants, "guide/tenants.md");
#[cfg(any(not(doctest), all(feature = "testing", feature = "sqlite")))]
page!(testing, "reference/testing.md");
page!(schedules, "reference/schedules.md");
page!(timers, "reference/timers.md");
page!(upgrading, "operations/upgrading.md");
page!(verification, "reference/verification.md");
page!(versions, "reference/versions.md");
page!(webhooks, "sources/webhooks.md");
page!(writing_a_source, "sources/writing-a-source.md");

/// The example of [`writing_a_source`].
///
#[cfg(not(doctest))]
#[doc = concat!("```\n", include_str!(concat!(env!("HANDSTAMP_DOCS"), "/sources/table_source.rs")), "```")]
pub mod table_source {}

/// The regression cases are listed in the repository's `tests/cases.md`. See also [`verification`].
pub mod cases {}

// tests/external/brokers runs the doctests of these pages, which need broker clients.
#[cfg(not(doctest))]
page!(nats, "sources/nats.md");
#[cfg(not(doctest))]
page!(pubsub, "sources/pubsub.md");
#[cfg(not(doctest))]
page!(rabbitmq, "sources/rabbitmq.md");
#[cfg(not(doctest))]
page!(redis, "sources/redis.md");
#[cfg(not(doctest))]
page!(service_bus, "sources/service-bus.md");
#[cfg(not(doctest))]
page!(share_groups, "sources/share-groups.md");
#[cfg(not(doctest))]
page!(sqs, "sources/sqs.md");
