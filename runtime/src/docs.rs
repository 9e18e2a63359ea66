//! The manual. Start with [`getting_started`]; the options are under [`idempotent`](crate::idempotent).

/// Includes a page of `docs/` as a module.
///
/// Pages define their link labels as file names. Markdown uses the first definition of a label, so the ones
/// here take precedence in rustdoc.
macro_rules! page {
    ($module:ident, $file:literal) => {
        #[doc = "[adopting]: crate::docs::adopting"]
        #[doc = "[architecture]: crate::docs::architecture"]
        #[doc = "[attribute]: crate::idempotent"]
        #[doc = "[batching]: crate::docs::batching"]
        #[doc = "[batching#lock-contention]: crate::docs::batching#lock-contention"]
        #[doc = "[batching#savepoints]: crate::docs::batching#savepoints"]
        #[doc = "[benchmarks]: crate::docs::benchmarks"]
        #[doc = "[cases]: crate::docs::cases"]
        #[doc = "[cli]: crate::docs::cli"]
        #[doc = "[cli#dead-letters]: crate::docs::cli#dead-letters"]
        #[doc = "[cli#incidents]: crate::docs::cli#incidents"]
        #[doc = "[comparison]: crate::docs::comparison"]
        #[doc = "[console]: crate::docs::console"]
        #[doc = "[debezium]: crate::docs::debezium"]
        #[doc = "[expansion]: crate::docs::expansion"]
        #[doc = "[external-calls]: crate::docs::external_calls"]
        #[doc = "[failures]: crate::docs::failures"]
        #[doc = "[failures#crashes]: crate::docs::failures#crashes"]
        #[doc = "[failures#lock-waits]: crate::docs::failures#lock-waits"]
        #[doc = "[failures#park-limit]: crate::docs::failures#park-limit"]
        #[doc = "[failures#scheduled-retries]: crate::docs::failures#scheduled-retries"]
        #[doc = "[failures#stalled-queues]: crate::docs::failures#stalled-queues"]
        #[doc = "[faq]: crate::docs::faq"]
        #[doc = "[formats]: crate::docs::formats"]
        #[doc = "[getting-started]: crate::docs::getting_started"]
        #[doc = "[glossary]: crate::docs::glossary"]
        #[doc = "[keys]: crate::docs::keys"]
        #[doc = "[limitations]: crate::docs::limitations"]
        #[doc = "[limitations#data-layers]: crate::docs::limitations#data-layers"]
        #[doc = "[metrics]: crate::docs::metrics"]
        #[doc = "[operations]: crate::docs::operations"]
        #[doc = "[operations#database-restore-and-failover]: crate::docs::operations#database-restore-and-failover"]
        #[doc = "[operations#health-probes]: crate::docs::operations#health-probes"]
        #[doc = "[operations#pause-a-consumer]: crate::docs::operations#pause-a-consumer"]
        #[doc = "[pooler]: crate::docs::pooler"]
        #[doc = "[pubsub]: crate::docs::pubsub"]
        #[doc = "[rabbitmq]: crate::docs::rabbitmq"]
        #[doc = "[redis]: crate::docs::redis"]
        #[doc = "[retention]: crate::docs::retention"]
        #[doc = "[runbook]: crate::docs::runbook"]
        #[doc = "[scaling]: crate::docs::scaling"]
        #[doc = "[scaling#shared-pool]: crate::docs::scaling#shared-pool"]
        #[doc = "[security]: crate::docs::security"]
        #[doc = "[security#partitioner]: crate::docs::security#partitioner"]
        #[doc = "[services]: crate::docs::services"]
        #[doc = "[services#data-layers]: crate::docs::services#data-layers"]
        #[doc = "[sources]: crate::docs::sources"]
        #[doc = "[sources#delivery-limits]: crate::docs::sources#delivery-limits"]
        #[doc = "[sources#startup-checks]: crate::docs::sources#startup-checks"]
        #[doc = "[sqs]: crate::docs::sqs"]
        #[doc = "[testing]: crate::docs::testing"]
        #[doc = "[upgrading]: crate::docs::upgrading"]
        #[doc = "[upgrading#change-a-handler]: crate::docs::upgrading#change-a-handler"]
        #[doc = "[upgrading#queue-readers]: crate::docs::upgrading#queue-readers"]
        #[doc = "[upgrading#use-your-own-migration-tool]: crate::docs::upgrading#use-your-own-migration-tool"]
        #[doc = "[verification]: crate::docs::verification"]
        #[doc = "[versions]: crate::docs::versions"]
        #[doc = "[webhooks]: crate::docs::webhooks"]
        #[doc = ""]
        #[doc = include_str!(concat!("../docs/", $file))]
        pub mod $module {}
    };
}

page!(adopting, "operations/adopting.md");
page!(architecture, "internals/architecture.md");
page!(batching, "reference/batching.md");
page!(benchmarks, "reference/benchmarks.md");
page!(cases, "internals/cases.md");
page!(cli, "operations/cli.md");
page!(comparison, "guide/comparison.md");
page!(console, "operations/console.md");
page!(debezium, "sources/debezium.md");
page!(expansion, "internals/expansion.md");
page!(external_calls, "reference/external-calls.md");
page!(failures, "reference/failures.md");
page!(faq, "guide/faq.md");
page!(formats, "reference/formats.md");
page!(getting_started, "guide/getting-started.md");
page!(glossary, "reference/glossary.md");
page!(keys, "reference/keys.md");
page!(limitations, "reference/limitations.md");
page!(metrics, "operations/metrics.md");
page!(operations, "operations/operations.md");
page!(pooler, "operations/pooler.md");
page!(retention, "operations/retention.md");
page!(runbook, "operations/runbook.md");
page!(scaling, "operations/scaling.md");
page!(security, "operations/security.md");
page!(services, "reference/services.md");
page!(sources, "sources/sources.md");
page!(testing, "reference/testing.md");
page!(upgrading, "operations/upgrading.md");
page!(verification, "reference/verification.md");
page!(versions, "reference/versions.md");
page!(webhooks, "sources/webhooks.md");

// tests/brokers runs the doctests of these pages, which need broker clients.
#[cfg(not(doctest))]
page!(pubsub, "sources/pubsub.md");
#[cfg(not(doctest))]
page!(rabbitmq, "sources/rabbitmq.md");
#[cfg(not(doctest))]
page!(redis, "sources/redis.md");
#[cfg(not(doctest))]
page!(sqs, "sources/sqs.md");
