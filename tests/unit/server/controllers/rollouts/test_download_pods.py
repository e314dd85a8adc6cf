"""Tests that a pod on node a keeps running until node b has the images of its replacement."""

import pytest
from msgspec import to_builtins

from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.rollouts import download_pods
from edgekube.server.controllers.rollouts.placement import PlacementChecks
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import Fit, replicas_of
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.rollout_states import TIME, announced, node, pod, workload
from tests.support.tables import cases

POOL = {"pool": "new"}
LARGE = {"name": "main", "resources": {"requests": {"memory": "600Mi"}}}
"""A node has room for only one such container."""


@pytest.fixture
def writer(monkeypatch):
    writer = record_writes(monkeypatch, download_pods)
    writer.preview.return_value = pod(
        "a", "new", spec={"nodeName": "", "nodeSelector": POOL, "containers": [LARGE]}
    )
    return writer


def download_for(name):
    return {
        "annotations": {DOWNLOADS_FOR_ANNOTATION: "Deployment/app"},
        "ownerReferences": [to_builtins(controller_reference(pod(name)))],
    }


OWN = download_for("a")


async def held_pods(writer, existing=(), **state):
    return set(await reasons_to_wait(writer, existing, **state))


async def reasons_to_wait(writer, existing, *, names="a", pool="b", age=0, **fields):
    """Return why pods must wait if their replacements fit on the nodes in `pool`. Node c is offline."""
    nodes = [node(name, ready=name != "c", labels=POOL if name in pool else {}) for name in "abcde"]
    context = offline_context({NODES: nodes, PODS: existing}, clock=lambda: parse_time(TIME) + age)
    app = workload([pod(name) for name in names], **fields)
    steps = [Step(Action.RECREATE, each, Goal(revision="new", id="new-0")) for each in replicas_of(app)]
    placements = PlacementChecks(context.options.placement, {})
    subject = download_pods.DownloadPods(context, "Deployment")
    return await subject.sync(app, steps, writer=writer, placements=placements)


@cases(
    "existing, held, deleted, created",
    {
        "downloaded": (announced("b", **OWN), "", False, False),
        "no response": (announced("b", "", **OWN), "a", False, False),
        "failed": (announced("b", "DownloadFailed", **OWN), "a", False, False),
        "no request": (pod("b", **OWN), "a", True, True),
        "another update": (announced("b", update_id="older-0", **OWN), "a", True, True),
        "another pod": (announced("b", **download_for("a2")), "a", True, True),
        "offline": (announced("c", **OWN), "a", True, True),
        "node no longer fits": (announced("e", **OWN), "a", True, True),
        "node was removed": (announced("f", **OWN), "a", True, True),
        "terminating": (announced("b", deletionTimestamp=TIME, **OWN), "a", False, True),
    },
)
async def test_pod_waits_for_its_own_download_on_an_online_node(writer, existing, held, deleted, created):
    assert await held_pods(writer, [existing]) == set(held)
    assert (writer.delete.called, writer.create.called) == (deleted, created)


@cases(
    "state, existing, held, created",
    {
        "two nodes": ({"names": "ad", "pool": "be"}, [], "ad", "be"),
        "one of two has downloaded": ({"names": "ad", "pool": "be"}, [announced("b", **OWN)], "d", "e"),
        "room for only one": ({"names": "ad"}, [announced("b", **download_for("d"))], "a", ""),
        "second pod stays": ({"names": "ad", "pool": "bd"}, [], "a", "b"),
        "next node is offline": ({"pool": "c"}, [], "a", ""),
        "downloading node is offline": ({"pool": "ce"}, [announced("c", "", **OWN)], "a", "e"),
        "own node is offline": ({"names": "c"}, [], "", ""),
        "node no longer fits": ({"pool": "e"}, [announced("b", **OWN)], "a", "e"),
        "another node fits too": ({"pool": "be"}, [announced("b", **OWN)], "", ""),
        "own node fits again": ({"pool": "a", "fits": {("a", "new"): Fit(may_download=False)}}, [], "a", "a"),
        "DaemonSet": ({"daemon_nodes": frozenset("a")}, [], "", ""),
    },
)
async def test_every_moving_pod_waits_for_its_next_node(writer, state, existing, held, created):
    assert await held_pods(writer, existing, **state) == set(held)
    assert sorted(call.args[0].spec.node_name for call in writer.create.call_args_list) == list(created)


async def test_download_pod_attracts_the_replacement_and_gets_no_token(writer):
    await held_pods(writer)
    request = writer.request_download.call_args
    assert request.kwargs["goal"].keeps_node
    assert request.args[0].spec.automount_service_account_token is False


@pytest.mark.parametrize("response", ["", "Downloaded"], ids=["rejected", "evicted"])
@pytest.mark.parametrize(("age", "is_repeated"), [(299, False), (300, True)])
async def test_pod_is_kept_and_the_download_is_repeated_if_the_node_ends_it(
    writer, response, age, is_repeated
):
    status = {"phase": "Failed", "message": "The node is shutting down."}
    ended = announced("b", response, status=status, creationTimestamp=TIME, **OWN)
    assert await reasons_to_wait(writer, [ended], age=age) == {
        "a": "Pod a is kept. Its next version cannot be downloaded on node b: The node is shutting down."
    }
    assert writer.delete.called == is_repeated


async def test_pod_is_kept_and_reported_if_the_api_server_rejects_the_download_pod(writer):
    writer.create.side_effect = [ServiceUnavailable("no store"), Forbidden('pods "download-x7k2p" is denied')]
    with pytest.raises(ServiceUnavailable):
        await held_pods(writer)
    assert await reasons_to_wait(writer, []) == {
        "a": "Pod a is kept. Its next version needs a download pod on node b. Allow that pod, or delete "
        'pod a to skip the download. The API server rejects it: pods "download" is denied.'
    }


async def test_rejected_preview_is_left_to_the_step_that_reports_it(writer):
    writer.preview.side_effect = [ServiceUnavailable("no store"), Forbidden("denied")]
    with pytest.raises(ServiceUnavailable):
        await held_pods(writer)
    assert not await held_pods(writer)


@pytest.mark.parametrize(("alone", "held"), [(Fit(), "d"), (Fit(node="e"), "ad")], ids=["stays", "moves"])
async def test_pod_that_can_stay_only_after_a_held_pod_has_left_waits_too(writer, alone, held):
    downloading = announced("b", "", **download_for("d"))
    assert await held_pods(writer, [downloading], names="ad", pool="ab", fits={("a", "new"): alone}) == set(
        held
    )


def test_download_pod_takes_no_device():
    container = {"name": "main", "resources": {"limits": {"memory": "1Mi", "example.com/camera": "1"}}}
    new = pod("a", "new", spec={"containers": [container]})
    download = download_pods.download_pod(workload([pod("a")]), pod("a"), new=new, node="b")
    assert download.spec.containers[0].resources.limits == {"memory": "1Mi"}
