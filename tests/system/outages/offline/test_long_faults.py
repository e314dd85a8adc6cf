"""Injects the long faults of tests/system/outages/chaos/offline_faults.py into a small cluster."""

import os

import pytest

from tests.system.outages.chaos.scenario import run_scenario


@pytest.mark.timeout(0)
def test_cluster_recovers_from_long_outages_and_repeated_power_cuts():
    assert run_scenario("--edge", "--boards", os.environ.get("NODES", "2")) == 0
