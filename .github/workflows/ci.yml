name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # A release builds the CLI there, and no other job would notice a call that only Linux has.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install && cargo check --locked -p clustermesh-cli

  test:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The setup installs Debian 12's packages. The lab needs root, namespaces, cgroups and eBPF.
    container:
      # Debian 12 with the Python of .python-version.
      image: python:3.15-slim-bookworm
      options: --privileged --init --cgroupns=host
    strategy:
      fail-fast: false
      matrix:
        # Every change passes the gate. The advisories and the areas are checked weekly, and on request.
        target: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["gate"]'
          || '["advisories", "apps", "diagnosis", "egress", "encryption", "fabric", "kafka", "kube", "machines", "matrix", "network", "package", "policy", "store", "upgrade"]') }}
    steps:
      - name: Install git, make and rustup
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates curl git libatomic1 make zstd
          curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain none
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          # Upgrade tests build the released commits.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/clustermesh/*
            !~/.cache/clustermesh/target
          key: tools-${{ matrix.target }}-${{ hashFiles('Cargo.lock', 'deploy/setup.sh', 'ebpf/compiler', 'integration/**/go.mod', 'integration/*/requirements.txt') }}
          restore-keys: tools-${{ matrix.target }}-
      - name: Gate
        if: matrix.target == 'gate'
        run: bash .ci/run
      - name: Advisories
        if: matrix.target == 'advisories'
        run: make advisories
      - name: Area
        if: matrix.target != 'gate' && matrix.target != 'advisories'
        run: make "test-$AREA"
        env:
          AREA: ${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: results-${{ matrix.target }}
          path: bench-results
