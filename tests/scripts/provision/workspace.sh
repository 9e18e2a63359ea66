# Cargo's arguments for the tests that use servers.
# shellcheck shell=bash disable=SC2034

# This gives handstamp the features that plain `cargo test` gives it, so the two share one build. It leaves `tls` to
# tests/external/secured, because that feature rebuilds librdkafka, sqlx and every crate that uses them.
WORKSPACE=(--workspace --exclude handstamp-launcher --exclude handstamp-secured --no-default-features
    --features handstamp-compat/default)
