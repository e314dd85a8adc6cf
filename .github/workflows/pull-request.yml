name: Pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        debian: [12, 13]
        target: [test, release ARCHS=amd64]
        include:
          - {debian: 13, target: docs}
    uses: ./.github/workflows/make.yml
    with:
      debian: ${{ matrix.debian }}
      target: ${{ matrix.target }}

  arm64:
    uses: ./.github/workflows/make.yml
    with:
      runner: ubuntu-24.04-arm
      debian: 13
      target: test

  client:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install edgekube as the installation guide does
        run: python -m pip install .
      - name: Run the client commands
        shell: bash
        run: sh tools/check-client
