# This workflow has not run on GitHub yet. `cargo xtask workflows` checks it with actionlint.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: all
            run: .ci/run all
          - name: soak
            run: cargo xtask setup && cargo xtask soak --minutes 180
          - name: platforms
            run: cargo xtask setup-extra platforms arm64
          - name: coverage
            run: cargo xtask setup-extra coverage
    runs-on: ubuntu-24.04
    # The tasks install Debian's packages, and some tests create network namespaces and mount file
    # systems.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          # `.ci/run all` builds the last release from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - run: ${{ matrix.run }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.name }}
          path: |
            target/chaos-report
            target/coverage/html
          if-no-files-found: ignore

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - run: cargo run -- demo
      - run: pip install ./src/sdk/bindings/python
      - run: python -c "import oncekey"
