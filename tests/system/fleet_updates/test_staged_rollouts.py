"""Tests staged rollouts on 100 simulated nodes, 20 of which are offline.

The API server, controllers, scheduler, hub and kubelets are real, and run in virtual time. The broker and the
container runtimes are fakes.
"""

import asyncio

import pytest

from tests.support.rollouts import CRASHING, GOOD, MISTYPED, OLD, start_fleet, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = [pytest.mark.looptime, pytest.mark.timeout(1800)]

OFFLINE = [f"pi{number:03}" for number in range(0, 100, 5)]
POLICY = {"waves": [{"name": "canary", "nodes": 2}, {"name": "early", "nodes": "20%"}], "soakSeconds": 20}
ROLLING = {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 15}}
"""The offline nodes alone exceed this limit, so they would block a rolling update of Kubernetes."""
SPECS = {
    "DaemonSet": {"updateStrategy": ROLLING},
    "Deployment": {"strategy": {**ROLLING, "rollingUpdate": {"maxUnavailable": 15, "maxSurge": 0}}},
    "StatefulSet": {"updateStrategy": ROLLING, "podManagementPolicy": "Parallel"},
}


@pytest.mark.parametrize("kind", SPECS)
async def test_bad_versions_stop_at_the_first_wave_and_a_good_one_reaches_every_node(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=100, policy=POLICY, **SPECS[kind])
    await fleet.disconnect(OFFLINE)
    canaries = {"pi001", "pi002"}
    before = fleet.containers()

    await fleet.update(image=MISTYPED)
    status = await fleet.reach("RolledBack")
    assert "manifest unknown" in status.message
    assert fleet.pulled(MISTYPED) == canaries
    assert fleet.containers() == before

    await fleet.update(image=CRASHING)
    status = await fleet.reach("RolledBack")
    await fleet.settle({OLD: 100})
    assert [wave.phase for wave in status.waves] == ["RolledBack", "Pending", "Pending"]
    assert fleet.pulled(CRASHING) == canaries
    assert {name for name, running in fleet.containers().items() if running != before[name]} == canaries

    await fleet.update(image=GOOD)
    most_stopped = 0
    while fleet.status.phase == "Progressing":
        most_stopped = max(most_stopped, 80 - len(cluster.ready("app")))
        await asyncio.sleep(0.5)
    assert most_stopped <= 15
    waves = [(wave.name, wave.total, wave.updated, wave.offline) for wave in fleet.status.waves]
    assert (fleet.status.phase, waves) == (
        "Complete",
        [("canary", 2, 2, 0), ("early", 20, 20, 0), ("rest", 78, 58, 20)],
    )
    assert {name for name, image in fleet.images().items() if image != GOOD} == set(OFFLINE)
    assert all(fleet.containers()[name] == before[name] for name in OFFLINE)

    for name in OFFLINE:
        fleet.boards[name].reconnect()
    await fleet.settle({GOOD: 100})
    await until(lambda: {node.state for node in fleet.status.nodes} == {"Updated"})
    assert fleet.pulled(MISTYPED) == fleet.pulled(CRASHING) == canaries
