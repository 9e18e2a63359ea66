# Build settings and step reporting, shared by .ci/run and .ci/full.
# shellcheck shell=bash

source tests/scripts/provision/openssl.sh
source tests/scripts/provision/workspace.sh

# Lints, rustc's error messages and rustdoc's JSON change between releases.
TOOLCHAIN=1.100.1

select_toolchain() {
    [[ $(rustc --version) != "rustc $TOOLCHAIN "* ]] || return 0
    rustup run "$TOOLCHAIN" cargo clippy --version >/dev/null 2>&1 ||
        rustup toolchain install "$TOOLCHAIN" --no-self-update --profile minimal --component clippy,rustfmt
    export RUSTUP_TOOLCHAIN=$TOOLCHAIN
}

# Prints a Cargo argument that skips the build of librdkafka, for commands that link nothing.
without_librdkafka() { echo "--config=target.$(rustc --print host-tuple).rdkafka.rustc-link-lib=[]"; }

# Builds a workspace binary with the features of the test build, so that the two share all artifacts, and runs it.
run_binary() {
    cargo build --locked --quiet "${WORKSPACE[@]}" --bin "$1" --example torture &&
        tests/services run "${CARGO_TARGET_DIR:-target}/debug/$1" "${@:2}"
}

# CI builds each target once, and neither debugs nor measures it.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} CARGO_PROFILE_DEV_DEBUG=0
# The value of .cargo/config.toml, for the projects that checks build outside the checkout but in its target directory.
export CFLAGS=${CFLAGS--g0}
# anyhow would capture a backtrace each time that a test polls in vain. Panics keep theirs.
export RUST_LIB_BACKTRACE=0
# nextest would start a second process for each test, only to make Ctrl-Z safe.
export NEXTEST_DOUBLE_SPAWN=0
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}

# Runs the function step_NAME for each NAME, or for all of STEPS, and exits at the first failure.
run_steps() {
    local start
    if [[ ${1-} == --list ]]; then
        printf '%s\n' "${STEPS[@]}"
        return
    fi
    (($#)) || set -- "${STEPS[@]}"
    for step; do
        [[ " ${STEPS[*]} " == *" $step "* ]] || { echo "no step '$step'; the steps are: ${STEPS[*]}" >&2; exit 2; }
    done
    require_openssl
    select_toolchain
    trap '(($? == 0)) || echo "==> $step: failed" >&2' EXIT
    for step; do
        start=$SECONDS
        echo "==> $step"
        "step_${step//-/_}"
        echo "==> $step: $((SECONDS - start)) s"
    done
    echo "==> total: $SECONDS s"
}
