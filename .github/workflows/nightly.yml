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
          - system-test SUITE=adapters
          - system-test SUITE=ansible
          - system-test SUITE=ansible_ha
          - system-test SUITE=apps
          - system-test SUITE=cgroup_v2
          - system-test SUITE=chaos
          - system-test SUITE=clients
          - system-test SUITE=conformance
          - system-test SUITE=damage
          - system-test SUITE=dashboards
          - system-test SUITE=debian13
          - system-test SUITE=emulated_board
          - system-test SUITE=extended
          - system-test SUITE=fleet_updates
          - system-test SUITE=fuzz
          - system-test SUITE=guides
          - system-test SUITE=hardware
          - system-test SUITE=high_availability ROUNDS=50
          - system-test SUITE=homelab
          - system-test SUITE=install_guide
          - system-test SUITE=network
          - system-test SUITE=offline
          - system-test SUITE=packages DEBIAN_UPGRADE=yes
          - system-test SUITE=power_cuts
          - system-test SUITE=quick_start
          - system-test SUITE=release
          - system-test SUITE=security
          - system-test SUITE=validation
          - system-test SUITE=volumes
    uses: ./.github/workflows/make.yml
    with:
      target: ${{ matrix.target }}
      timeout-minutes: 340
