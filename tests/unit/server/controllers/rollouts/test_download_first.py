"""Tests that a pod keeps running until the images of its replacement are there."""

import pytest

from edgekube.api.edge.budgets import PARSERS
from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.server.controllers.rollouts.download_first import next_recreations, plan
from edgekube.server.controllers.rollouts.pod_writer import pod_update
from edgekube.server.controllers.rollouts.workload import Destination, Fit
from tests.support.rollout_states import (
    TIME,
    WINDOW,
    actions,
    announced,
    node,
    owner,
    pod,
    successor,
    workload,
)
from tests.support.tables import cases

NODES = {"a": node("a")}
CRASHING = {"waiting": "CrashLoopBackOff", "status": {"phase": "Running"}}
UNMOUNTABLE = {
    "waiting": "ContainerCreating",
    "conditions": [{"type": "cause.edgekube.io/main", "status": "True", "reason": "SecretMissing"}],
}
RUNNING = {
    "name": "init",
    "restartCount": 0,
    "image": "",
    "imageID": "",
    "ready": False,
    "state": {"running": {}},
}
INITIALIZING = {"waiting": "PodInitializing", "status": {"initContainerStatuses": [RUNNING]}}
MARKED_NOT_READY = {"type": "Ready", "status": "False", "reason": "NodeNotReady"}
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
        "cannot mount a volume": ([announced("a", **UNMOUNTABLE)], {}, None, False),
        "init container does not finish": ([announced("a", **INITIALIZING)], {}, None, False),
        "cannot start": ([announced("a", "", waiting="ErrImagePull")], {}, "CANCEL", False),
        "crashing": ([pod("a", **CRASHING)], {}, "DOWNLOAD", True),
        "crashing after a boot": ([announced("a", "", waiting="CrashLoopBackOff")], {}, None, True),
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


@cases(
    "offline_pod, is_held",
    {
        "has downloaded": (announced("a"), True),
        "terminating": (pod("a", deletionTimestamp=TIME), True),
        "replaced elsewhere": (REPLACEABLE, False),
        "ended": (pod("a", status={"phase": "Failed"}), False),
    },
)
def test_recreate_stops_no_pod_while_another_one_cannot_be_stopped(offline_pod, is_held):
    nodes = {"a": node("a", ready=False), "b": node("b")}
    planned = plan(workload([offline_pod, announced("b")], **RECREATE), nodes)
    assert (bool(planned.held), bool(planned.obstacles)) == (is_held, is_held)


@cases(
    "reason, state, requested",
    {
        "no registry": ("DownloadBlocked", CRASHING, [()]),
        "working": ("DownloadBlocked", {}, []),
        "wrong tag": ("DownloadFailed", CRASHING, []),
        "metered": ("DownloadDeferred", CRASHING, []),
    },
)
def test_crashing_pod_is_held_but_accepts_present_images_without_a_registry(reason, state, requested):
    update = encode(PodUpdate(id="new-0", images=("app:new",), always_pull=("app:new",)))
    old = announced("a", reason, annotations={UPDATE_ANNOTATION: update}, **state)
    new = pod("a", spec={"containers": [{"name": "main", "image": "app:new", "imagePullPolicy": "Always"}]})
    planned = plan(workload([old]), NODES)
    assert planned.held == {"a"}
    assert [pod_update(new, step.goal).always_pull for step in planned.steps] == requested


def test_finished_download_is_repeated_when_its_tag_is_pushed_again():
    def planned(old, digest):
        return plan(workload([old], pushes_of=lambda _revision: {"app:new": digest}), NODES)

    downloaded = announced("a", update_id=planned(pod("a"), "sha256:1").steps[0].goal.id)
    assert planned(downloaded, "sha256:1").held == set()
    assert planned(downloaded, "sha256:2").held == {"a"}


@cases(
    "is_online, state, held",
    {
        "online": (True, {}, ""),
        "offline": (False, {}, "a"),
        "back, but not reported yet": (True, {"ready": False, "conditions": [MARKED_NOT_READY]}, "a"),
        "starting after a boot": (True, {"waiting": "ContainerCreating"}, "a"),
    },
)
def test_outage_does_not_release_a_pod_that_has_its_download(is_online, state, held):
    daemons = workload([announced("a", **state)], owner=owner("DaemonSet"))
    assert plan(daemons, {"a": node("a", ready=is_online)}).held == set(held)


BOTH_ONLINE = NODES | {"b": node("b")}


@cases(
    "pods, kind, recreated",
    {
        "another pod keeps running": ([pod("a"), pod("b")], "Deployment", ""),
        "the other pod is offline": ([pod("a"), pod("c")], "Deployment", "ac"),
        "StatefulSet": ([pod("a"), pod("b", "new")], "StatefulSet", "a"),
    },
)
def test_replacement_must_find_its_images_if_no_other_pod_can_serve(pods, kind, recreated):
    planned = plan(workload(pods, owner=owner(kind)), BOTH_ONLINE | {"c": node("c", ready=False)})
    assert {step.replica.node for step in planned.recreations} == set(recreated)


@cases(
    "kind, online, held",
    {
        "can run elsewhere": ("Deployment", True, ""),
        "all nodes are offline": ("Deployment", False, "ab"),
        "cannot run elsewhere": ("DaemonSet", True, "b"),
    },
)
def test_offline_pod_is_held_unless_an_online_node_can_replace_it(kind, online, held):
    nodes = {"a": node("a", ready=online), "b": node("b", ready=False)}
    assert plan(workload([announced("a"), pod("b")], owner=owner(kind)), nodes).held == set(held)


@cases(
    "update_id, state, held",
    {
        "rolling update": ("new-0", {}, ""),
        "Recreate": ("new-0", RECREATE, "ab"),
        "earlier revision": ("older-0", {}, "ab"),
    },
)
def test_failed_download_of_another_app_releases_only_its_own_rolling_update(update_id, state, held):
    pods = [announced("a", "DownloadFailed", update_id=update_id), pod("b")]
    assert plan(workload(pods, **OTHER_APP, **state), BOTH_ONLINE).held == set(held)


NO_ROOM = Fit(destination=Destination.NOWHERE, message="No room.")


@cases(
    "pods, fit, action, is_held",
    {
        "no room": ([pod("a")], NO_ROOM, None, True),
        "never started": ([pod("a", waiting="ErrImagePull")], NO_ROOM, None, False),
        "trial of a removed policy": ([announced("a"), successor("a")], NO_ROOM, "CANCEL", True),
        "room elsewhere": (
            [announced("a")],
            Fit(destination=Destination.CLOSED, node="b", message="Closed."),
            None,
            False,
        ),
    },
)
def test_obstacle_keeps_only_a_working_pod_that_cannot_move(pods, fit, action, is_held):
    planned = plan(workload(pods, fits={("a", "new"): fit}), NODES)
    assert (actions(planned).get("a"), bool(planned.held)) == (action, is_held)


@pytest.mark.parametrize("may_download", [True, False])
def test_node_that_must_not_receive_a_new_pull_secret_gets_no_download(may_download):
    fit = Fit(destination=Destination.ELSEWHERE, node="b", may_download=may_download)
    assert bool(plan(workload([pod("a")], fits={("a", "new"): fit}), NODES).steps) == may_download


@pytest.mark.parametrize(("waiting", "held"), [("PodInitializing", "a"), ("CrashLoopBackOff", "")])
def test_waiting_init_container_delays_the_update_unless_it_crashes(waiting, held):
    status = {"initContainerStatuses": [RUNNING | {"state": {"waiting": {"reason": waiting}}}]}
    assert plan(workload([announced("a", waiting="PodInitializing", status=status)]), NODES).held == set(held)


@cases("revisions, held", {"an old pod works": (["old", "new"], "a"), "no old pod works": (["new"], "")})
def test_recreate_waits_for_an_offline_pod_only_to_protect_an_old_one(revisions, held):
    pods = [
        pod("a", deletionTimestamp=TIME),
        pod("a-new", "new"),
        *(announced(f"b-{each}", revision=each) for each in revisions),
    ]
    assert plan(workload(pods, **RECREATE), BOTH_ONLINE | {"a": node("a", ready=False)}).held == set(held)


def test_recreate_does_not_wait_for_a_pod_of_a_deleted_node():
    described = workload([announced("a"), pod("b")], **RECREATE)
    assert plan(described, NODES | {"b": node("b", ready=False)}).held == {"b"}
    assert not plan(described, NODES).held


def test_crashing_pod_without_a_registry_is_reported_if_its_images_are_missing():
    planned = plan(workload([announced("a", "DownloadBlocked", **CRASHING)]), NODES)
    assert (planned.steps, len(planned.failures)) == ([], 1)


def test_pod_is_held_before_its_node_responds_to_a_download_that_always_pulls():
    update = encode(PodUpdate(id="new-0", images=("app:new",), always_pull=("app:new",)))
    assert plan(workload([pod("a", annotations={UPDATE_ANNOTATION: update})]), NODES).held == {"a"}


@cases(
    "kind, pods, state, expected",
    {
        "downloaded": ("Deployment", [announced("b")], {}, "ba"),
        "one pod is held": ("Deployment", [pod("b")], {}, ""),
        "surge has a node": ("Deployment", [pod("b", "new")], {"missing": -1}, ""),
        "surge has no node": ("Deployment", [pod("b", "new", spec={"nodeName": ""})], {"missing": -1}, "a"),
        "earlier surge": ("Deployment", [pod("b", "older", waiting="ErrImagePull")], {"missing": -1}, "a"),
        "one pod is missing": ("StatefulSet", [announced("b")], {"missing": 1}, "b"),
        "one pod has no node": (
            "StatefulSet",
            [announced("b"), pod("c", "new", spec={"nodeName": ""})],
            {},
            "b",
        ),
        "highest ordinal": ("StatefulSet", [announced("b")], {"max_unavailable": 1}, "b"),
        "highest ordinal is held": ("StatefulSet", [pod("b")], {"max_unavailable": 1}, ""),
    },
)
def test_only_the_pods_that_are_deleted_next_need_a_next_node(kind, pods, state, expected):
    app = workload([announced("a"), *pods], owner=owner(kind), **{"max_unavailable": 2} | state)
    assert [step.replica.node for step in next_recreations(app, plan(app, BOTH_ONLINE))] == list(expected)
