"""Injects the faults of faults.py into a small cluster, and checks the invariants of checker.py."""

import os

import pytest

from tests.system.outages.chaos.scenario import run_scenario


@pytest.mark.timeout(0)
def test_cluster_recovers_from_every_fault_that_the_chaos_test_injects():
    assert run_scenario("--boards", os.environ.get("NODES", "3")) == 0
