# Build settings and step reporting, shared by .ci/run and .ci/full.
# shellcheck shell=bash

source tests/scripts/provision/openssl.sh
require_openssl

# CI builds each target once, and neither debugs nor measures it.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_PROFILE_DEV_DEBUG=0 CFLAGS="-O0 -g0"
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

# Builds a workspace binary with the features of the test build, so that the two share all artifacts, and runs it.
run_binary() {
    cargo build --locked --quiet --workspace --bin "$1" --example torture &&
        tests/services run "${CARGO_TARGET_DIR:-target}/debug/$1" "${@:2}"
}
