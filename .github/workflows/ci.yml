name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    # The image has rustup, Docker, Java, Maven, Python, Node.js and shellcheck.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install --yes libssl-dev pkg-config python3-venv redis-server
      - run: rustup update stable
      - run: REDIS_URL=redis://127.0.0.1:6379 .ci/run
