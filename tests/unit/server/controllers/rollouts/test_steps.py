"""Tests when and how a rollout may replace one pod."""

from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.edge.pod_rollouts import SWITCHED, UPDATE_ANNOTATION, UPDATE_DIGESTS, PodUpdate, encode
from edgekube.server.controllers.rollouts.steps import Goal, cannot_start, decide, node_message
from edgekube.server.controllers.rollouts.workload import Destination, Fit, replicas_of
from tests.support.rollout_states import (
    TIME,
    WINDOW,
    announced,
    in_place,
    owner,
    pod,
    successor,
    workload,
)
from tests.support.tables import cases

BACK = {"goal": {"revision": "old", "id": "old-0"}}
FENCED = {"edgekube.io/when-offline": "stop"}
CLAIM = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
NOT_SWITCHED = {"type": SWITCHED, "status": "False", "reason": "Committed"}
STATEFUL = {"owner": owner("StatefulSet")}


def decided(pods, *, goal=(), is_overdue=False, **fields):
    described = workload(pods, **fields)
    target = Goal(**{"revision": "new", "id": "new-0"} | dict(goal))
    return decide(
        described,
        replicas_of(described)[-1],
        goal=target,
        is_overdue=is_overdue,
    )


def action(pods, **state):
    decision = decided(pods, **state)
    return decision and decision.action and decision.action.name


@cases(
    "old, state, expected",
    {
        "downloaded": (announced("a"), {}, "SWITCH"),
        "not announced": (pod("a"), {}, "DOWNLOAD"),
        "no response": (announced("a", ""), {}, None),
        "downloading": (announced("a", "Downloading"), {}, None),
        "failed": (announced("a", "DownloadFailed"), {}, None),
        "deferred": (announced("a", "DownloadDeferred"), {}, None),
        "outside the window": (announced("a", "OutsideWindow"), {}, None),
        "another update": (announced("a", update_id="older-0"), {}, "CANCEL"),
        "malformed update": (pod("a", annotations={"edgekube.io/update": "?"}), {}, "CANCEL"),
        "window was added": (announced("a"), {"goal": {"window": WINDOW}}, "DOWNLOAD"),
        "paused": (announced("a"), {"goal": {"may_start": False}}, None),
        "already updated": (pod("a", "new"), {}, None),
        "updated and still announced": (announced("a", revision="new"), {}, "CANCEL"),
        "starting after a boot": (announced("a", waiting="ContainerCreating"), {}, None),
        "starting for too long": (pod("a", waiting="ContainerCreating"), {"is_overdue": True}, "RECREATE"),
        "cannot start": (pod("a", waiting="ImagePullBackOff"), {}, "RECREATE"),
    },
)
def test_working_pod_is_replaced_only_after_its_node_has_the_images(old, state, expected):
    assert action([old], **state) == expected


@cases(
    "successors, state, expected",
    {
        "passed": ([successor("a", "Committed")], {}, "COMMIT"),
        "passed during a pause": ([successor("a", "Committed")], {"goal": {"may_start": False}}, "COMMIT"),
        "no report": ([successor("a", "")], {}, None),
        "running": ([successor("a")], {}, None),
        "failed": ([successor("a", "RolledBack")], {}, None),
        "failed and kept for its log": ([successor("a", "RolledBack")], BACK, None),
        "passed after the rollback": ([successor("a", "Committed")], BACK, "CANCEL"),
        "passed for another update": ([successor("a", "Committed", update_id="older-0")], {}, "CANCEL"),
        "passed and terminated": ([successor("a", "Committed", status={"phase": "Failed"})], {}, "CANCEL"),
        "passed and deleted": ([successor("a", "Committed", deletion_timestamp=TIME)], {}, None),
        "passed on another node": ([successor("a", "Committed", name="b-next")], {}, "DOWNLOAD"),
        "canceled and being deleted": ([successor("a", deletion_timestamp=TIME)], BACK, None),
        "passed beside a deleted one": (
            [successor("a", name="a-twin", deletion_timestamp=TIME), successor("a", "Committed")],
            {},
            "COMMIT",
        ),
        "reason without the status": ([successor("a", status={"conditions": [NOT_SWITCHED]})], {}, None),
        "old pod has the goal": ([successor("a", "Committed", update_id="old-0")], BACK, "CANCEL"),
        "failed in an earlier attempt": ([successor("a", "RolledBack", update_id="older-0")], {}, "CANCEL"),
        "two successors": ([successor("a", "Committed"), successor("a", name="a-twin")], {}, "CANCEL"),
    },
)
def test_old_pod_is_deleted_only_after_its_successor_has_passed_the_trial(successors, state, expected):
    assert action([pod("a"), *successors], **state) == expected


@cases(
    "old, state, expected",
    {
        "passed": (in_place("a", "Committed"), {}, "COMMIT"),
        "running": (in_place("a", "Trial"), {}, None),
        "report of an earlier trial": (in_place("a", "Committed", answered_id="older-0"), {}, None),
        "failed": (in_place("a", "RolledBack"), BACK, "CANCEL"),
    },
)
def test_new_images_stay_only_after_they_have_passed_the_trial(old, state, expected):
    assert action([old], **state) == expected


@cases(
    "old, state, expected",
    {
        "same node": ({}, {"new_spec": {"nodeName": "a"}}, "SWITCH"),
        "another node": ({}, {"fits": {("a", "new"): Fit(destination=Destination.ELSEWHERE)}}, "RECREATE"),
        "no node": ({}, {"fits": {("a", "new"): Fit(destination=Destination.NOWHERE)}}, None),
        "another scheduler": ({}, {"fits": {("a", "new"): Fit(allows_successor=False)}}, "RECREATE"),
        "resource claim": ({}, {"new_spec": {"resourceClaims": [{"name": "gpu"}]}}, "RECREATE"),
        "extended resource": (
            {"status": {"extendedResourceClaimStatus": {"resourceClaimName": "gpu", "requestMappings": []}}},
            {},
            "RECREATE",
        ),
        "scheduling gate": ({}, {"new_spec": {"schedulingGates": [{"name": "wait"}]}}, "RECREATE"),
        "new volume": ({}, {"new_spec": CLAIM}, "RECREATE"),
        "same volume": ({"spec": CLAIM}, {"new_spec": CLAIM}, "SWITCH"),
        "old pod is fenced": ({"annotations": FENCED}, {}, "RECREATE"),
        "new pod is fenced": ({}, {"new_annotations": FENCED}, "RECREATE"),
        "only images change": ({}, STATEFUL, "SWITCH_IN_PLACE"),
        "more than images change": ({}, STATEFUL | {"new_spec": CLAIM}, "RECREATE"),
        "old template is unknown": ({"revision": "gone"}, STATEFUL, "RECREATE"),
    },
)
def test_trial_is_used_only_if_the_new_pod_needs_no_scheduling(old, state, expected):
    assert action([announced("a", **old)], **state) == expected


def test_message_of_a_node_cannot_fill_the_status():
    assert node_message("Update u1: " + "x" * 5000, "u1") == "x" * 300


@cases(
    "pods, expected",
    {
        "download runs": ([announced("a", "Downloading")], "Downloading"),
        "download is deferred": ([announced("a", "DownloadDeferred")], "Waiting"),
        "download failed": ([announced("a", "DownloadFailed")], "Failed"),
        "trial runs": ([pod("a"), successor("a")], "Switching"),
        "trial failed": ([pod("a"), successor("a", "RolledBack")], "Failed"),
    },
)
def test_node_fails_only_if_its_download_or_its_trial_has_failed(pods, expected):
    assert decided(pods).state == expected


@cases(
    "waiting, status, expected",
    {
        "no image": ("ErrImagePull", {}, True),
        "other containers run": ("ErrImagePull", {"phase": "Running"}, False),
        "no report yet": ("", {"phase": "Pending", "containerStatuses": []}, False),
        "container does not wait": ("", {"phase": "Pending"}, False),
    },
)
def test_pod_loses_its_protection_only_with_evidence_that_it_cannot_start(waiting, status, expected):
    assert cannot_start(pod("a", waiting=waiting, status=status)) == expected


@cases(
    "destination, text",
    {"stays": (Destination.SAME_NODE, "about to switch"), "moves": (Destination.ELSEWHERE, "another node")},
)
def test_message_of_a_downloaded_pod_says_whether_it_moves(destination, text):
    assert text in decided([announced("a")], fits={("a", "new"): Fit(destination=destination)}).message


MOVES = {"fits": {("a", "new"): Fit(destination=Destination.ELSEWHERE, may_download=False)}}
DIGEST = "sha256:" + "1" * 64
OTHER_DIGEST = "sha256:" + "2" * 64


def requested(reason, *, conditions=(), **fields):
    update = encode(PodUpdate(id="new-0", images=("app:new",), **fields))
    return announced("a", reason, annotations={UPDATE_ANNOTATION: update}, conditions=conditions)


def test_working_pod_is_kept_while_its_next_version_lacks_its_configuration():
    assert action([announced("a")]) == "SWITCH"
    assert action([announced("a")], missing_config=lambda *_: "The Secret does not exist.") is None


@cases("window, expected", {"no window": (None, "RECREATE"), "window may be closed": (WINDOW, None)})
def test_node_that_the_pod_leaves_gets_no_download_with_a_new_pull_secret(window, expected):
    assert action([pod("a")], goal={"window": window}, **MOVES) == expected


@cases(
    "digest, was_sent, expected",
    {
        "same image": (DIGEST, False, "SWITCH"),
        "digest is not known yet": ("", False, "SWITCH"),
        "tag has moved": (OTHER_DIGEST, False, "DOWNLOAD"),
        "second download runs": (OTHER_DIGEST, True, None),
    },
)
def test_node_switches_only_with_the_digest_of_the_revision(digest, was_sent, expected):
    pins = (ImagePin(image="app:new", digest=digest),)
    report = {"type": UPDATE_DIGESTS, "status": "True", "message": f"Update new-0: app:new@{DIGEST}"}
    old = requested("Downloaded", conditions=[report], pins=pins if was_sent else ())
    assert action([old], pins_of=lambda *_: pins) == expected


@cases(
    "old, expected",
    {
        "deferred": (requested("DownloadDeferred"), "DOWNLOAD"),
        "already requested again": (requested("DownloadDeferred", is_recovery=True), None),
        "downloaded": (requested("Downloaded"), "SWITCH"),
    },
)
def test_recovery_does_not_wait_for_a_deferred_download(old, expected):
    assert action([old], goal={"is_recovery": True}) == expected
