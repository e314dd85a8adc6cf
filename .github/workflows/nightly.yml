name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Each long suite gets its own runner, because together they exceed the time limit of one job.
  suite:
    strategy:
      fail-fast: false
      matrix:
        target:
          - test
          - adapters
          - attack
          - boards
          - clients
          - conformance
          - dashboards
          - day
          - edge
          - fleet
          - fleet-servers
          - hardware
          - homelab
          - masters ROUNDS=50
          - network
          - release-test
          - search
          - services SKIP=none
          - install-guide
          - quick-start
          - sites
    uses: ./.github/workflows/make.yml
    with:
      target: ${{ matrix.target }}
      timeout-minutes: 340
