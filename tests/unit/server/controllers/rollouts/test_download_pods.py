"""Tests that a pod on node a keeps running until node b has the images of its replacement."""

import pytest
from msgspec import to_builtins

from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.rollouts import download_pods
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import Destination, Fit, replicas_of
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.rollout_states import TIME, announced, node, pod, workload
from tests.support.tables import cases


@pytest.fixture
def writer(monkeypatch):
    writer = record_writes(monkeypatch, download_pods)
    writer.preview.return_value = pod("a", "new")
    return writer


def download_for(name):
    return {
        "annotations": {DOWNLOADS_FOR_ANNOTATION: "Deployment/app"},
        "ownerReferences": [to_builtins(controller_reference(pod(name)))],
    }


OWN = download_for("a")


async def held_pods(writer, existing=(), *, moves=("ab",)):
    """Return the pods that must wait. Each move consists of the names of a pod and of its next node."""
    context = offline_context({NODES: [*map(node, "abde"), node("c", ready=False)], PODS: existing})
    fits = {(name, "new"): Fit(destination=Destination.ELSEWHERE, node=target) for name, target in moves}
    app = workload([pod(name) for name, _ in moves], fits=fits)
    steps = [Step(Action.RECREATE, each, Goal(revision="new", id="new-0")) for each in replicas_of(app)]
    return await download_pods.DownloadPods(context, "Deployment").sync(app, steps, writer=writer)


@cases(
    "existing, held, deleted, created",
    {
        "downloaded": (announced("b", **OWN), "", False, False),
        "no response": (announced("b", "", **OWN), "a", False, False),
        "failed": (announced("b", "DownloadFailed", **OWN), "a", False, False),
        "rejected by the node": (announced("b", "", status={"phase": "Failed"}, **OWN), "", False, False),
        "no request": (pod("b", **OWN), "a", True, True),
        "another update": (announced("b", update_id="older-0", **OWN), "a", True, True),
        "another pod": (announced("b", **download_for("a2")), "a", True, True),
        "offline": (announced("c", **OWN), "a", True, True),
        "terminating": (announced("b", deletionTimestamp=TIME, **OWN), "a", False, True),
    },
)
async def test_pod_waits_for_its_own_download_on_an_online_node(writer, existing, held, deleted, created):
    assert await held_pods(writer, [existing]) == set(held)
    assert (writer.delete.called, writer.create.called) == (deleted, created)


@cases(
    "moves, existing, held, created",
    {
        "same node": (("ab", "db"), [], "ad", "b"),
        "same node, which downloads": (("ab", "db"), [announced("b", "", **OWN)], "ad", ""),
        "same node, which has downloaded": (("ab", "db"), [announced("b", **OWN)], "", ""),
        "two nodes": (("ab", "de"), [], "ad", "be"),
        "two nodes, of which one has downloaded": (("ab", "de"), [announced("b", **OWN)], "d", "e"),
        "second pod stays": (("ab", "dd"), [], "a", "b"),
        "second node is offline": (("ab", "dc"), [], "a", "b"),
        "choice of the node has changed": (("ae",), [announced("b", **OWN)], "", ""),
    },
)
async def test_every_moving_pod_waits_for_its_next_node(writer, moves, existing, held, created):
    assert await held_pods(writer, existing, moves=moves) == set(held)
    assert sorted(call.args[0].spec.node_name for call in writer.create.call_args_list) == list(created)


async def test_download_pod_attracts_the_replacement_and_gets_no_token(writer):
    await held_pods(writer)
    request = writer.request_download.call_args
    assert request.kwargs["goal"].keeps_node
    assert request.args[0].spec.automount_service_account_token is False


async def test_full_quota_releases_the_pod_but_an_outage_of_the_api_does_not(writer):
    writer.create.side_effect = [ServiceUnavailable("no store"), Forbidden("exceeded quota")]
    with pytest.raises(ServiceUnavailable):
        await held_pods(writer)
    assert not await held_pods(writer)
