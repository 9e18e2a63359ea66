name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    # The image has rustup, Java, Maven, Python, Node.js and shellcheck.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      REDIS_URL: redis://127.0.0.1:6379
      # Lints and the recorded compiler errors change between releases.
      RUSTUP_TOOLCHAIN: 1.95.0
      SERVICES_SOURCE: local
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install --yes libssl-dev pkg-config python3-venv redis-server
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/run
