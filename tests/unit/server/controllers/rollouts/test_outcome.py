"""Tests that the status of a workload shows success only for a complete rollout."""

import asyncio

import pytest

from edgekube.api.edge.staged_rollouts import abort_patch, pin_patch, resume_patch
from edgekube.api.helpers.rollouts import remaining_work
from edgekube.api.kinds.apps_v1 import REPLICA_SETS
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRollout, StagedRolloutStatus
from edgekube.api.types import apps_v1, meta_v1
from edgekube.server.controllers.rollouts.outcome import outcome_of, with_failure
from tests.support.rollout_states import owner
from tests.support.rollouts import GOOD, KINDS, OLD, Fleet, start_app, start_fleet, until
from tests.support.simulated_cluster_fixtures import api_config, cluster
from tests.support.tables import cases

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime


@pytest.mark.parametrize("kind", KINDS)
async def test_only_pod_counts_as_updated_after_its_soak(cluster, kind):
    def unobserved_sets():
        return sum(not each.status.observed_generation for each in cluster.informers.of(REPLICA_SETS))

    def has_failed():
        return any("rolled back" in each.message for each in fleet.workload.status.conditions)

    fleet = await start_app(Fleet(cluster, kind))
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    await asyncio.sleep(3)
    assert remaining_work(fleet.workload) == "0 of 1 pods are updated."
    assert "must stay ready" in fleet.rollout.status.message
    assert unobserved_sets() == (kind == "Deployment")
    await fleet.control(abort_patch(fleet.rollout))
    await until(has_failed, 10)
    await until(lambda: fleet.node("pi000").state == "Pending")
    await fleet.control(resume_patch(fleet.rollout))
    await fleet.reach("Complete")
    await until(lambda: not (remaining_work(fleet.workload) or unobserved_sets() or has_failed()), 10)


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
async def test_pinned_node_does_not_keep_clients_waiting(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=2)
    await fleet.control(pin_patch("pi001", fleet.status.revision))
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    await until(lambda: not remaining_work(fleet.workload), 10)
    assert fleet.images()["pi001"] == OLD


@cases(
    "states, fields, updated, reported",
    {
        "complete": ("Updated Updated", {}, 2, 2),
        "status of an earlier template": ("Updated Updated", {"workload_generation": 1}, 2, 1),
        "one node is offline": ("Updated Offline", {}, 1, 2),
        "all nodes are offline": ("Offline Offline", {}, 0, 0),
        "one node catches up": ("Updated Downloading", {}, 1, 1),
        "too many have failed to catch up": ("Updated Failed", {"reason": "TooManyFailures"}, 1, 1),
    },
)
def test_all_pods_count_as_updated_only_if_the_current_template_has_succeeded(
    states, fields, updated, reported
):
    nodes = tuple(
        NodeProgress(name=name, state=state) for name, state in zip("ab", states.split(), strict=True)
    )
    status = StagedRolloutStatus(phase="Complete", nodes=nodes, **{"workload_generation": 2} | fields)
    daemons = apps_v1.DaemonSet(metadata=meta_v1.ObjectMeta(generation=2), spec=owner("DaemonSet").spec)
    assert outcome_of(StagedRollout(status=status), daemons).updated_count(updated, 2) == reported


def test_workload_is_stalled_only_while_it_has_a_failure():
    conditions = with_failure((), "It was rolled back.", kind=apps_v1.DaemonSetCondition)
    assert [each.type for each in conditions] == ["Stalled"]
    assert with_failure(conditions, "", kind=apps_v1.DaemonSetCondition) == ()
