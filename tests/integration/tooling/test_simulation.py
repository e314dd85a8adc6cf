"""Runs fixed seeds of the simulation, and checks that it replays exactly and notices a broken rule."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT
from tests.support.simulation.host_changes.examples import HOST_EXAMPLES
from tests.support.simulation.volumes.examples import EXAMPLES

pytestmark = pytest.mark.timeout(600)

SEEDS_PER_TEST = 12
WITHOUT_WAVES = """
import runpy
from tests.support.simulation import determinism
determinism.take_over_process()
from tests.support.simulation import manifests
real = manifests.policy_spec
manifests.policy_spec = lambda policy: real(policy) | {"waves": [], "soakSeconds": 1}
runpy.run_module("tests.support.simulation", run_name="__main__")
"""
"""A simulation whose server receives a more careless policy than the invariants expect."""
CHEAP_HOST_EXAMPLES = ("reboot-in-window", "setting-disconnects-second-node")
WITHOUT_HOST_RULE = """
import runpy
from tests.support.simulation import determinism
determinism.take_over_process()
from edgekube.install.host_changes import plan
from edgekube.server.health import boards
{}
runpy.run_module("tests.support.simulation", run_name="__main__")
"""


def simulate(*arguments, program=("-m", "tests.support.simulation")):
    command = [sys.executable, *program, *map(str, arguments)]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True, check=False)


def search(first):
    """Check that consecutive seeds violate no invariant, and return their fingerprints."""
    result = simulate("search", first, SEEDS_PER_TEST, "--verbose")
    assert result.returncode == 0, result.stdout + result.stderr
    return re.findall(r"fingerprint (\w+)", result.stdout)


def test_fixed_seeds_keep_the_promises():
    assert len(set(search(0))) == SEEDS_PER_TEST


def test_further_seeds_keep_the_promises_and_a_replay_repeats_the_last_one_exactly():
    *_, searched = search(SEEDS_PER_TEST)
    assert f"Fingerprint: {searched}" in simulate("replay", 2 * SEEDS_PER_TEST - 1).stdout


def test_seed_in_which_a_version_disconnects_its_canary_keeps_the_promises():
    result = simulate("replay", 330)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "may have harmed node" in result.stdout


def test_examples_with_volumes_keep_the_promises():
    result = simulate("replay", *EXAMPLES)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.extended
def test_search_reports_a_rollout_that_skips_its_waves():
    result = simulate("search", 1, 2, "--shrink", program=("-c", WITHOUT_WAVES))
    assert result.returncode == 1
    assert re.search(r"violates wave_waits_for_the_soak\.\nReplay: .* replay \d+ --steps", result.stdout)


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(CHEAP_HOST_EXAMPLES, id="cheap"),
        pytest.param(
            sorted(HOST_EXAMPLES.keys() - set(CHEAP_HOST_EXAMPLES)),
            id="long",
            marks=pytest.mark.extended,
        ),
    ],
)
def test_examples_with_host_changes_keep_the_promises(names):
    result = simulate("replay", *names)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("removal", "invariant"),
    [
        ("plan._reversal = lambda *_, pod: None", "withdrawn_host_change_is_undone"),
        (
            "plan.plan = lambda *state, pod, real=plan.plan: real(*state, pod='other')",
            "failed_host_change_is_not_repeated",
        ),
        ("plan.plan = lambda *_, pod: None", "complete_host_change_has_succeeded"),
        ("boards._changes_host = lambda _: False", "good_host_change_raises_no_problem"),
    ],
)
def test_simulation_notices_a_missing_rule_for_host_changes(removal, invariant):
    result = simulate("replay", *CHEAP_HOST_EXAMPLES, program=("-c", WITHOUT_HOST_RULE.format(removal)))
    assert f"VIOLATION {invariant}" in result.stdout, result.stdout + result.stderr
