name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RUST_VERSION: "1.95"

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: rust:1.95-bookworm # Debian 12
      # The tests create network namespaces with firewalls and IPv6 addresses, and leave killed processes to init.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - run: .ci/run

  # macOS runs the two commands of the README, which skip the tests that need Linux. The CLI needs Unix, so Windows runs the
  # tests of the state machine and of the code that writes files, and real nodes over QUIC.
  other-systems:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    env:
      # The variable replaces the flags of .cargo/config.toml.
      RUSTFLAGS: -D warnings --cfg tokio_unstable
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update && rustup default "$RUST_VERSION"
      - if: runner.os == 'Windows'
        run: cargo test --locked --no-fail-fast -p kad-core -p kad-store --all-features
      - if: runner.os == 'Windows'
        run: cargo test --locked -p kad-dht -F mainline,mdns,port-mapping --lib -- disk identity storage
      - if: runner.os == 'Windows'
        run: cargo run --locked -p kad-node --no-default-features -F mainline,mdns,port-mapping --example two_nodes
      - if: runner.os == 'macOS'
        run: cargo check --locked --workspace --all-targets
      - if: runner.os == 'macOS'
        run: cargo run --locked -- testnet
      - if: runner.os == 'macOS'
        run: cargo test --locked --no-fail-fast

  linux-32-bit:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    env:
      RUSTFLAGS: -D warnings
    steps:
      - uses: actions/checkout@v5
      - run: sudo apt-get update && sudo apt-get install --yes gcc-multilib
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal --target i686-unknown-linux-gnu && rustup default "$RUST_VERSION"
      - run: cargo check --locked --workspace --target i686-unknown-linux-gnu
