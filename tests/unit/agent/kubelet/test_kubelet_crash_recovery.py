"""Test that a pod reaches the same final state wherever the agent crashes and restarts.

The tests inject a crash before and after every mutating call to the runtime, the image store and the network.
They also inject one at every read-only call and every file change. Each test moves the crash point forward
until the scenario no longer reaches it. `make test` samples the crash points, and the `fuzz` suite skips
none of them.
"""

import pytest

from tests.support.kubelet.crash import CHANGES, READS, SAMPLE_INTERVAL, CrashInjector, sampled_crash_points
from tests.support.kubelet.crash_scenarios import PLAIN, names, run_until_stable, run_with_crash
from tests.support.kubelet.crash_volumes import filled
from tests.support.kubelet.kubelet_harness import make_pod

pytestmark = [pytest.mark.looptime, pytest.mark.timeout(180)]

WITH_INIT_CONTAINERS = {
    "initContainers": [
        {"name": "first", "image": "fake/exit:0"},
        {"name": "side", "restartPolicy": "Always"},
        {"name": "second", "image": "fake/exit:0"},
    ],
    "containers": [{"name": "one"}],
}
WITH_HOOKS = {
    "containers": [
        {
            "name": "one",
            "lifecycle": {
                "postStart": {"exec": {"command": ["sh", "-c", "sleep 1"]}},
                "preStop": {"exec": {"command": ["sh", "-c", "sleep 1"]}},
            },
            "readinessProbe": {"exec": {"command": ["true"]}, "periodSeconds": 1},
        }
    ]
}
FLAKY = {"containers": [{"name": "one", "command": ["flaky"]}]}
SMALL = {"requests": {"cpu": "100m", "memory": "64Mi"}}
LARGE = {"requests": {"cpu": "200m", "memory": "96Mi"}}
WITH_RESOURCES = {"containers": [{"name": "one", "resources": SMALL}]}
JOB = {"restartPolicy": "Never", "containers": [{"name": "one", "image": "fake/exit:0"}]}


async def plain(run):
    await run_until_stable(run, PLAIN, ["one-0", "two-0"])


async def ordered(run):
    await run_until_stable(run, WITH_INIT_CONTAINERS, ["first-0", "one-0", "second-0", "side-0"])
    statuses = run.harness.reporter.last().init_container_statuses
    assert [s.restart_count for s in statuses] == [0, 0, 0]


async def hooked(run):
    await run_until_stable(run, WITH_HOOKS, ["one-0"])


async def flaky(run):
    await run_until_stable(run, FLAKY, ["one-0", "one-1"], one=1)
    last = run.harness.reporter.last().container_statuses[0].last_state.terminated
    assert last.exit_code == 3


async def resized(run):
    await run_until_stable(run, WITH_RESOURCES, ["one-0"])
    harness = run.harness
    harness.put(make_pod({"containers": [{"name": "one", "resources": LARGE}]}, generation=2))

    def has():
        resources = harness.reporter.last().container_statuses[0].resources
        return resources is not None and resources.requests == LARGE["requests"]

    await run.until(has)
    assert names(harness) == ["one-0"]
    (container,) = harness.machine.containers.values()
    assert container.spec.limits.cpu_shares == 204


async def job(run):
    harness = run.harness
    harness.put(make_pod(JOB))
    await run.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Succeeded"
    )
    await run.sleep(3)
    assert harness.reporter.last().phase == "Succeeded"
    assert names(harness) == ["one-0"]
    assert await harness.network.list() == []


async def visited(run):
    visitor = {"name": "visitor", "image": "fake/sleep", "targetContainerName": "one"}
    await run_until_stable(run, PLAIN, ["one-0", "two-0"])
    harness = run.harness
    harness.put(make_pod({**PLAIN, "ephemeralContainers": [visitor]}, generation=2))
    await run.until(
        lambda: any(s.state.running for s in harness.reporter.last().ephemeral_container_statuses)
    )
    await run.sleep(3)
    assert names(harness) == ["one-0", "two-0", "visitor-0"]


SCENARIOS = {s.__name__: s for s in (plain, ordered, filled, hooked, flaky, resized, job, visited)}


@pytest.mark.fuzz
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_pod_recovers_from_an_agent_crash_at_any_state_changing_call_to_the_container_runtime(
    tmp_path, scenario, after
):
    first = 1 + list(SCENARIOS).index(scenario) % SAMPLE_INTERVAL
    for crash_point in sampled_crash_points(first):
        if not await run_with_crash(
            SCENARIOS[scenario], tmp_path / str(crash_point), CrashInjector(crash_point, after=after), CHANGES
        ):
            break
    assert crash_point > 6


@pytest.mark.fuzz
async def test_pod_recovers_from_an_agent_crash_at_any_read_only_call_to_the_container_runtime(tmp_path):
    for crash_point in sampled_crash_points():
        if not await run_with_crash(
            ordered, tmp_path / str(crash_point), CrashInjector(crash_point, after=False), READS
        ):
            break
    assert crash_point > 15


@pytest.mark.fuzz
@pytest.mark.parametrize(("scenario", "first"), [("plain", 1), ("filled", 2), ("resized", 3), ("job", 4)])
async def test_pod_recovers_from_an_agent_crash_at_any_file_system_write(
    tmp_path, monkeypatch, scenario, first
):
    for crash_point in sampled_crash_points(first):
        folder = tmp_path / str(crash_point)
        injector = CrashInjector(crash_point, after=False)
        folder.mkdir()
        with injector.instrument_files(folder, monkeypatch):
            if not await run_with_crash(SCENARIOS[scenario], folder, injector, {}):
                break
    assert crash_point > 15
