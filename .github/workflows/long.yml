name: Long tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Each suite has a machine of its own, because some suites assert latencies.
  suite:
    strategy:
      fail-fast: false
      matrix:
        suite:
          - slow
          - histories
          - year
          - churn
          - upgrade
          - api
          - browser
          - python
          - simulations
          - nat
          - members
          - roaming
          - slow-links
          - attacks
          - mainline
          - connections
          - nat-speed
          - backends
          - adapters
          - speed
          - fuzz
          - portability
          - packaging
          - installation
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm # Debian 12
      # The tests create network namespaces with firewalls and IPv6 addresses, and leave killed processes to init.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.suite == 'portability' || matrix.suite == 'packaging' || matrix.suite == 'backends' || matrix.suite == 'installation'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: matrix.suite == 'browser' || matrix.suite == 'packaging'
        uses: actions/setup-node@v4
        with:
          node-version: 22
      # The corpus grows from run to run. A cache cannot be overwritten, so each run saves it under a new key.
      - if: matrix.suite == 'fuzz'
        uses: actions/cache@v4
        with:
          path: target/fuzz/corpus
          key: fuzz-corpus-${{ github.run_id }}
          restore-keys: fuzz-corpus-
      - run: .ci/long ${{ matrix.suite }}
