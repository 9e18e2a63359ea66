# Cargo's arguments for the tests that use servers.
# shellcheck shell=bash disable=SC2034

# This adds `sqlx-macros` to the features of plain `cargo test`. The two share the C libraries, `flow` and most
# dependencies. It leaves `tls` to tests/external/secured, because that feature rebuilds librdkafka.
WORKSPACE=(--workspace --exclude handstamp-secured --no-default-features)
# Plain `cargo test` spends too little time in these packages to repay optimising them.
OPTIMISED=(--config profile.dev.package.sqlx-postgres.opt-level=1 --config profile.dev.package.handstamp-sim.opt-level=1)
WORKSPACE+=("${OPTIMISED[@]}")
