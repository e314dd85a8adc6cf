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
          - system-test SUITE=apps
          - system-test SUITE=dashboards
          - system-test SUITE=edge_cases
          - system-test SUITE=fleet_updates
          - system-test SUITE=guides
          - system-test SUITE=high_availability ROUNDS=50
          - system-test SUITE=installation DEBIAN_UPGRADE=yes
          - system-test SUITE=kubernetes
          - system-test SUITE=network
          - system-test SUITE=security
          - system-test SUITE=simulation SEED=${{ github.run_id }}
          - system-test SUITE=status
          - system-test SUITE=stories
          - system-test SUITE=volumes
          # These suites could exceed the time limit even alone, so each part gets a runner.
          - system-test SUITE=outages/offline
          - system-test SUITE=outages/chaos
          - system-test SUITE=outages/damage
          - system-test SUITE=outages/power_cuts
          - system-test SUITE=platforms/debian13
          - system-test SUITE=platforms/newest_python
          - system-test SUITE=platforms/cgroup_v2
          - system-test SUITE=platforms/adapters
          - system-test SUITE=platforms/armhf
          - system-test SUITE=platforms/hardware
          - system-test SUITE=platforms/emulated_board
    uses: ./.github/workflows/make.yml
    with:
      target: ${{ matrix.target }}
      timeout-minutes: 340
