name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Scheduled and manual runs check everything, on the newest dependencies.
  FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}

defaults:
  run:
    shell: bash

jobs:
  # The scripts list their own steps, so a new step gets a job without a change here.
  plan:
    runs-on: ubuntu-26.04
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: |
          if [[ $FULL == true ]]; then
            .ci/full --list | sed 's|^|.ci/full |'
          else
            .ci/run --list | sed 's|^|.ci/run |'
            printf '.ci/full %s\n' docs features service-workspace
          fi | jq --raw-input --null-input --raw-output '"commands=\([inputs])"' >>"$GITHUB_OUTPUT"

  check:
    name: ${{ matrix.command }}
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    runs-on: ubuntu-26.04
    timeout-minutes: 180
    container:
      # PgBouncer and PostgreSQL 15 come from Debian's packages. The Rust version is that of .ci/steps.sh.
      image: rust:1.100.1-bookworm
      options: --init --tmpfs /dev/shm:exec,size=6g
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
      SERVICES_SOURCE: local
    steps:
      - uses: actions/checkout@v7
        with:
          # The rolling upgrade builds the previous release.
          fetch-depth: 0
      - name: Install system packages
        run: |
          git config --global --add safe.directory '*'
          apt-get update
          apt-get install --yes postgresql-client zstd
          rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install Java and Python
        run: |
          micromamba create --yes --prefix /opt/tools --channel conda-forge openjdk=25 "python=$(cat .python-version)" pip
          echo /opt/tools/bin >>"$GITHUB_PATH"
      - uses: stCarolas/setup-maven@v5.1
        with:
          maven-version: 3.10.3
      - if: env.FULL == 'true'
        uses: actions/setup-node@v7
        with:
          node-version: 26
      - if: env.FULL == 'true'
        uses: actions/setup-go@v7
        with:
          go-version-file: tests/scripts/provision/pubsub/go.mod
          cache: false
      - if: env.FULL == 'true'
        name: Update the dependencies
        # Some steps build from a clone, which has only what is committed.
        run: |
          cargo update
          git -c user.name=CI -c user.email=ci@localhost commit --all --allow-empty --message 'Update the dependencies'
      - if: env.FULL != 'true'
        uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.command }}-${{ hashFiles('tests/scripts/tool', 'tests/scripts/provision/**') }}
          cache-directories: /var/cache/handstamp
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - if: matrix.command == '.ci/run mutants'
        name: Ignore the recorded result of the mutants
        run: rm -f tests/mutants.sum
      - run: ${{ matrix.command }}
