name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-24.04
    # Debian, because Ubuntu packages Chromium only as a snap.
    container:
      image: rust:1.95-bookworm
      # The chaos test creates namespaces and loop devices.
      options: --init --privileged --volume /dev:/dev
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - name: Trust the checkout, which another user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
      - name: Cache RocksDB and the test tools
        uses: actions/cache@v4
        with:
          path: ~/.cache/trunkline
          key: tools-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'crates/storage/build.rs', 'tests/*/requirements.txt', 'tests/lint/run') }}
          restore-keys: tools-${{ runner.arch }}-
      - name: Install micromamba, which installs the linters
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/run
      - name: Keep the report, history and logs of the chaos test
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: chaos
          path: target/chaos/
          if-no-files-found: ignore

  # A separate job, because a new advisory can fail it without any change to the code.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - name: Install micromamba, which installs cargo-deny
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: make advisories
