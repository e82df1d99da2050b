name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Lists the commands to run: each step of `.ci/run` for every change, and of `.ci/full` nightly or on request.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        shell: bash
        env:
          FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
        run: |
          list() { "$1" --list | sed "s|^|$1 |"; }
          commands=$({ list .ci/run && if [ "$FULL" = true ]; then list .ci/full; fi; } | jq -cRn '[inputs]')
          echo "commands=$commands" >>"$GITHUB_OUTPUT"

  check:
    name: ${{ matrix.command }}
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    steps:
      - uses: actions/checkout@v7
        with:
          # `.ci/full` builds the release from its commit.
          fetch-depth: 0
          persist-credentials: false
      # The toolchain is pinned so that new lints do not fail unrelated changes.
      - run: rustup toolchain install 1.100.1 --component clippy,rustfmt && rustup default 1.100.1
      - if: matrix.command == '.ci/full other_systems'
        run: rustup target add x86_64-pc-windows-msvc aarch64-apple-darwin
      - if: matrix.command == '.ci/full other_libraries'
        uses: actions/setup-node@v6
        with:
          node-version: 26
      # Caches the compiled dependencies. This must follow the toolchain step, because the key includes the Rust
      # version. All jobs share one cache, since a cache for each would exceed the repository's storage limit.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: check
          save-if: ${{ matrix.command == '.ci/run default' && github.ref == 'refs/heads/main' }}
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-version: 2.9.0-0
      - run: ${{ matrix.command }}
        env:
          REDLEASE_ADVISORIES: "1"
