name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          # A program needs the glibc of its build machine, so these are the oldest runners.
          - { name: linux-x86_64, os: ubuntu-22.04 }
          - { name: linux-aarch64, os: ubuntu-22.04-arm }
          - { name: macos-aarch64, os: macos-latest }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: rustup toolchain install 1.95 --profile minimal --no-self-update && rustup default 1.95
      - run: pip install 'maturin>=1.16,<2'
      - name: Build the wheel
        run: maturin build --manifest-path kad-node/Cargo.toml --profile dist --features postgres,s3 --out packages
      - name: Install the wheel, and test its program
        run: |
          python -m venv installed
          installed/bin/pip install packages/*.whl
          installed/bin/python -c 'import nautilus_kad'
          installed/bin/kad-node testnet
      - name: Pack the binary
        run: tar -czf packages/kad-node-${{ matrix.name }}.tar.gz LICENSE-APACHE LICENSE-MIT -C installed/bin kad-node
      - name: Build the Debian package and the image, and start both
        if: runner.os == 'Linux'
        run: |
          kad-node/packaging/build --program installed/bin/kad-node --out packages
          sudo apt-get install --yes ./packages/kad-node_*.deb
          sudo -i kad-node status --alive
          docker load --input packages/kad-node-image.tar
          docker compose --file kad-node/packaging/compose.yaml up --wait
          timeout 120 docker compose --file kad-node/packaging/compose.yaml exec -T one kad-node status --wait
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.name }}
          path: packages
