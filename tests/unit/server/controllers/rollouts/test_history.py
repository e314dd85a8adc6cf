"""Tests the log lines and the history of rollouts."""

import logging

import pytest
from msgspec.structs import replace

from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRolloutStatus
from edgekube.server.controllers.rollouts.history import with_history
from tests.support.rollout_states import TIME
from tests.support.rollouts import CRASHING, GOOD, Fleet, start_app
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
STARTED = StagedRolloutStatus(phase="Progressing", revision="new")


@pytest.mark.looptime
async def test_decisions_are_logged_and_stored(cluster, caplog):
    caplog.set_level(logging.INFO)
    fleet = await start_app(Fleet(cluster, "DaemonSet"))
    for image, phase in ((CRASHING, "RolledBack"), (GOOD, "Complete")):
        await fleet.update(image=image)
        await fleet.reach(phase)
    states = [each.state for each in fleet.status.history if each.subject in {"rollout", "node/pi000"}]
    assert states == ["Complete", "Progressing", "Failed", "RolledBack", "Progressing", "Complete"]
    for text in (
        "rollout is RolledBack",
        "wave/canary is Soaking",
        "step DOWNLOAD",
        "is now Trial",
        "is now Committed",
        "is now RolledBack",
    ):
        assert text in caplog.text


def test_history_keeps_only_the_latest_entries():
    status = STARTED
    for number in range(100):
        status = with_history(status, replace(status, revision=str(number)), time=TIME)
    assert [each.revision for each in status.history] == [str(number) for number in range(60, 100)]


@pytest.mark.parametrize(("state", "entries"), [("Downloading", 0), ("Failed", 3)])
def test_large_fleet_does_not_fill_the_history(state, entries):
    status = STARTED
    for number in range(10):
        nodes = (*status.nodes, NodeProgress(name=str(number), state=state))
        status = with_history(status, replace(status, nodes=nodes), time=TIME)
    assert len(status.history) == entries
