# Build settings and step reporting, shared by .ci/run and .ci/full.
# shellcheck shell=bash

source tests/scripts/provision/openssl.sh
require_openssl

# CI builds each target once, and neither debugs nor measures it.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_PROFILE_DEV_DEBUG=0 CFLAGS="-O1 -g0"
# anyhow would capture a backtrace each time that a test polls in vain. Panics keep theirs.
export RUST_LIB_BACKTRACE=0
# nextest would start a second process for each test, only to make Ctrl-Z safe.
export NEXTEST_DOUBLE_SPAWN=0
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}

# Runs the function step_NAME for each NAME, and exits at the first failure.
run_steps() {
    local start
    trap '(($? == 0)) || echo "==> $step: failed" >&2' EXIT
    for step; do
        start=$SECONDS
        echo "==> $step"
        "step_${step//-/_}"
        echo "==> $step: $((SECONDS - start)) s"
    done
    echo "==> total: $SECONDS s"
}
