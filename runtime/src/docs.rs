//! The manual. Start with [`getting_started`]; the options are under [`idempotent`](crate::idempotent).

/// Includes a page of `docs/` as a module.
///
/// Pages define their link labels as file names. Markdown uses the first definition of a label, so the ones
/// here take precedence in rustdoc.
macro_rules! page {
    ($module:ident, $file:literal) => {
        #[doc = "[adopting]: crate::docs::adopting"]
        #[doc = "[architecture]: crate::docs::architecture"]
        #[doc = "[batching]: crate::docs::batching"]
        #[doc = "[benchmarks]: crate::docs::benchmarks"]
        #[doc = "[cases]: crate::docs::cases"]
        #[doc = "[cli]: crate::docs::cli"]
        #[doc = "[comparison]: crate::docs::comparison"]
        #[doc = "[console]: crate::docs::console"]
        #[doc = "[debezium]: crate::docs::debezium"]
        #[doc = "[expansion]: crate::docs::expansion"]
        #[doc = "[external-calls]: crate::docs::external_calls"]
        #[doc = "[failures]: crate::docs::failures"]
        #[doc = "[faq]: crate::docs::faq"]
        #[doc = "[formats]: crate::docs::formats"]
        #[doc = "[getting-started]: crate::docs::getting_started"]
        #[doc = "[glossary]: crate::docs::glossary"]
        #[doc = "[keys]: crate::docs::keys"]
        #[doc = "[limitations]: crate::docs::limitations"]
        #[doc = "[metrics]: crate::docs::metrics"]
        #[doc = "[operations]: crate::docs::operations"]
        #[doc = "[pooler]: crate::docs::pooler"]
        #[doc = "[pubsub]: crate::docs::pubsub"]
        #[doc = "[rabbitmq]: crate::docs::rabbitmq"]
        #[doc = "[redis]: crate::docs::redis"]
        #[doc = "[retention]: crate::docs::retention"]
        #[doc = "[runbook]: crate::docs::runbook"]
        #[doc = "[scaling]: crate::docs::scaling"]
        #[doc = "[security]: crate::docs::security"]
        #[doc = "[services]: crate::docs::services"]
        #[doc = "[sources]: crate::docs::sources"]
        #[doc = "[sqs]: crate::docs::sqs"]
        #[doc = "[testing]: crate::docs::testing"]
        #[doc = "[upgrading]: crate::docs::upgrading"]
        #[doc = "[verification]: crate::docs::verification"]
        #[doc = "[versions]: crate::docs::versions"]
        #[doc = "[webhooks]: crate::docs::webhooks"]
        #[doc = ""]
        #[doc = include_str!(concat!("../docs/", $file))]
        pub mod $module {}
    };
}

page!(adopting, "adopting.md");
page!(architecture, "architecture.md");
page!(batching, "batching.md");
page!(benchmarks, "benchmarks.md");
page!(cases, "cases.md");
page!(cli, "cli.md");
page!(comparison, "comparison.md");
page!(console, "console.md");
page!(debezium, "debezium.md");
page!(expansion, "expansion.md");
page!(external_calls, "external-calls.md");
page!(failures, "failures.md");
page!(faq, "faq.md");
page!(formats, "formats.md");
page!(getting_started, "getting-started.md");
page!(glossary, "glossary.md");
page!(keys, "keys.md");
page!(limitations, "limitations.md");
page!(metrics, "metrics.md");
page!(operations, "operations.md");
page!(pooler, "pooler.md");
page!(retention, "retention.md");
page!(runbook, "runbook.md");
page!(scaling, "scaling.md");
page!(security, "security.md");
page!(services, "services.md");
page!(sources, "sources.md");
page!(testing, "testing.md");
page!(upgrading, "upgrading.md");
page!(verification, "verification.md");
page!(versions, "versions.md");
page!(webhooks, "webhooks.md");

// tests/brokers runs the doctests of these pages, which need broker clients.
#[cfg(not(doctest))]
page!(pubsub, "pubsub.md");
#[cfg(not(doctest))]
page!(rabbitmq, "rabbitmq.md");
#[cfg(not(doctest))]
page!(redis, "redis.md");
#[cfg(not(doctest))]
page!(sqs, "sqs.md");
