"""Tests that a pod keeps running until the images of its replacement are there."""

import pytest

from edgekube.api.edge.budgets import PARSERS
from edgekube.server.controllers.rollouts.download_first import plan
from tests.support.rollout_states import WINDOW, actions, announced, node, owner, pod, successor, workload
from tests.support.tables import cases

NODES = {"a": node("a")}
REPLACEABLE = pod(
    "a", conditions=[{"type": "edgekube.io/NodeOffline", "status": "True", "reason": "Replaceable"}]
)


@cases(
    "pods, state, action, is_held",
    {
        "outdated": ([pod("a")], {}, "DOWNLOAD", True),
        "no response": ([announced("a", "")], {}, None, True),
        "downloading": ([announced("a", "Downloading")], {}, None, True),
        "failed": ([announced("a", "DownloadFailed")], {}, None, True),
        "downloaded": ([announced("a")], {}, None, False),
        "downloaded another update": ([announced("a", update_id="older-0")], {}, "DOWNLOAD", True),
        "window of a removed policy": ([announced("a", window=WINDOW)], {}, "DOWNLOAD", True),
        "trial of a removed policy": ([announced("a"), successor("a")], {}, "CANCEL", True),
        "starting after a boot": ([announced("a", "", waiting="ContainerCreating")], {}, None, True),
        "cannot start": ([announced("a", "", waiting="ErrImagePull")], {}, "CANCEL", False),
        "crashing": (
            [pod("a", waiting="CrashLoopBackOff", status={"phase": "Running"})],
            {},
            "DOWNLOAD",
            False,
        ),
        "never started": ([pod("a", waiting="ContainerCreating")], {}, None, False),
        "current": ([pod("a", "new")], {}, None, False),
        "paused": ([pod("a")], {"suspension": "Paused."}, None, False),
        "node is gone": ([pod("b")], {}, None, False),
        "replaced elsewhere": ([REPLACEABLE], {}, None, False),
        "offline in a StatefulSet": ([REPLACEABLE], {"owner": owner("StatefulSet")}, "DOWNLOAD", True),
    },
)
def test_outdated_pod_is_held_until_the_download_is_complete(pods, state, action, is_held):
    planned = plan(workload(pods, **state), NODES)
    assert (actions(planned).get("a"), bool(planned.held)) == (action, is_held)


@pytest.mark.parametrize(("reason", "count"), [("DownloadFailed", 1), ("Downloading", 0)])
def test_failed_download_is_reported(reason, count):
    assert len(plan(workload([announced("a", reason)]), NODES).failures) == count


OTHER_APP = {"new_spec": {"containers": [{"name": "main", "image": "other:1"}]}}
RECREATE = {"owner": owner(strategy={"type": "Recreate"})}


@cases(
    "reason, state, second_node, held",
    {
        "wrong tag": ("DownloadFailed", {}, {}, "ab"),
        "other app is downloading": ("Downloading", OTHER_APP, {}, "ab"),
        "Conformance of Deployments": ("DownloadFailed", OTHER_APP, {}, ""),
        "Conformance of DaemonSets": ("DownloadBlocked", OTHER_APP | {"owner": owner("DaemonSet")}, {}, ""),
        "StatefulSet": ("DownloadFailed", OTHER_APP | {"owner": owner("StatefulSet")}, {}, "ab"),
        "no pod would remain": ("DownloadFailed", OTHER_APP | {"max_unavailable": 2}, {}, "ab"),
        "offline": ("Downloaded", {}, {"ready": False}, ""),
        "offline, and must stop first": ("Downloaded", RECREATE, {"ready": False}, "b"),
        **{name: ("DownloadFailed", OTHER_APP, {"annotations": {name: "1"}}, "b") for name in PARSERS},
    },
)
def test_pods_that_wait_in_a_workload_with_two_replicas(reason, state, second_node, held):
    pods = [announced("a", reason), announced("b", "")]
    assert plan(workload(pods, **state), NODES | {"b": node("b", **second_node)}).held == set(held)
