"""Tests how the server learns the digests of a revision from its nodes."""

import dataclasses

import pytest

from edgekube.api.edge import stamp
from edgekube.api.edge.image_pins import IMAGE_DIGESTS, pod_images_of
from edgekube.api.edge.pod_rollouts import UPDATE_DIGESTS
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    ImageDigest,
    NodeProgress,
    StagedRollout,
    StagedRolloutSpec,
    StagedRolloutStatus,
)
from edgekube.api.types import meta_v1
from edgekube.server.controllers.rollouts.images import RevisionImages, learn_digests
from tests.support.rollout_states import TIME, announced, in_place, pod, workload
from tests.support.tables import cases

REAL = f"sha256:{'1' * 64}"
FORGED = f"sha256:{'2' * 64}"
UNDONE = f"sha256:{'3' * 64}"
FIXED = f"sha256:{'4' * 64}"


def reporting(name, digest, revision="new"):
    return pod(
        name, revision, conditions=[{"type": IMAGE_DIGESTS, "status": "True", "message": f"app:new@{digest}"}]
    )


@cases(
    "pods, stable, expected",
    {
        "one node": ([reporting("a", FORGED)], "old", (FORGED, "Tag")),
        "two pods of one node": ([reporting("a1", FORGED), reporting("a2", FORGED)], "old", (FORGED, "Tag")),
        "two nodes": (
            [reporting("a", FORGED), reporting("b", REAL), reporting("c", REAL)],
            "old",
            (REAL, "Digest"),
        ),
        "node of a later wave": ([reporting("a", FORGED, "old")], "old", ("", "Tag")),
        "malformed": ([reporting("a", "../x")], "old", ("", "Tag")),
        "only node of the workload": ([reporting("a", REAL)], "new", (REAL, "Digest")),
        "one of two nodes": ([reporting("a", FORGED), pod("b")], "new", (FORGED, "Tag")),
    },
)
def test_another_node_pulls_a_digest_only_if_it_is_confirmed(pods, stable, expected):
    app = workload(pods)
    digests = learn_digests(app, StagedRollout(status=StagedRolloutStatus(stable_revision=stable)))
    status = StagedRolloutStatus(stable_revision=stable, image_digests=digests)
    assert learn_digests(app, StagedRollout(status=status)) == digests
    (pin,) = RevisionImages(app, status).pins("new", "z")
    assert (pin.digest, pin.source) == expected


@cases(
    "policy, annotations, is_kept",
    {
        "other setting": ("IfNotPresent", {}, True),
        "pull policy Always": ("Always", {}, False),
        "restart": ("IfNotPresent", {"kubectl.kubernetes.io/restartedAt": "now"}, False),
    },
)
def test_new_revision_keeps_the_digest_of_an_unchanged_image(policy, annotations, is_kept):
    container = {"name": "main", "image": "app:old", "imagePullPolicy": policy, "args": ["-v"]}
    templates = {
        "older": pod("a"),
        "old": pod("a"),
        "new": pod("a", spec={"containers": [container]}, annotations=annotations),
    }
    known = ImageDigest(revision="old", image="app:old", digest=REAL)
    status = StagedRolloutStatus(revision="old", stable_revision="old", image_digests=(known,))
    digests = learn_digests(
        dataclasses.replace(workload([]), template_of=templates.get), StagedRollout(status=status)
    )
    assert ("new" in {each.revision for each in digests}) == is_kept


@pytest.mark.parametrize(
    ("stable", "fallback", "fallbacks", "spares"),
    [
        ("old", "", ["app:old"], []),
        ("new", "older", ["app:older"], ["app:old"]),
        ("new", "new", [], ["app:old"]),
    ],
)
def test_pod_keeps_the_images_that_its_node_may_return_to(stable, fallback, fallbacks, spares):
    node = NodeProgress(name="a", state="Updated", fallback_revision=fallback)
    status = StagedRolloutStatus(stable_revision=stable, previous_revision="old", nodes=(node,))
    images = pod_images_of(RevisionImages(workload([]), status).pinned(pod("a", "new")))
    assert [pin.image for pin in images.fallbacks] == fallbacks
    assert [pin.image for pin in images.spares] == spares


@pytest.mark.parametrize(("name", "expected"), [("a", True), ("b", False)])
def test_only_a_recreated_pod_ignores_metered_hours(name, expected):
    images = RevisionImages(workload([]), StagedRolloutStatus(replacements={"gone": "a"}))
    assert pod_images_of(images.pinned(pod(name))).is_recovery == expected


@cases(
    "attempt, revision, reported_by, is_kept",
    {
        "rolled back": (0, "new", "a", True),
        "resumed": (1, "new", "a", False),
        "applied again": (0, "old", "a", False),
        "confirmed": (1, "new", "", True),
    },
)
def test_retry_forgets_an_unconfirmed_digest(attempt, revision, reported_by, is_kept):
    known = ImageDigest(revision="new", image="app:new", digest=REAL, reported_by=reported_by)
    status = StagedRolloutStatus(
        revision=revision, stable_revision="old", withdrawn_revisions=("new",), image_digests=(known,)
    )
    rollout = StagedRollout(spec=StagedRolloutSpec(attempt=attempt), status=status)
    assert (known in learn_digests(workload([]), rollout)) == is_kept


@cases(
    "restarts, downloaded, expected",
    {
        "undone restart": ({"older": 2}, UNDONE, REAL),
        "tag has moved again": ({"older": 2}, FIXED, FIXED),
        "restarted again": ({"older": 2, "new": 3}, UNDONE, UNDONE),
        "not undone": ({"older": 2, "new": 2}, UNDONE, UNDONE),
        "tag has moved back": ({"old": 2, "new": 2}, UNDONE, UNDONE),
        "only the second restart is undone": ({"older": 3, "new": 2}, UNDONE, UNDONE),
    },
)
def test_edit_does_not_release_the_image_of_an_undone_restart(restarts, downloaded, expected):
    def template_of(revision):
        container = {"name": "main", "image": "app", "imagePullPolicy": "Always", "args": [revision]}
        annotations = {"kubectl.kubernetes.io/restartedAt": f"2026-01-0{restarts.get(revision, 1)}T00:00:00Z"}
        return pod("a", spec={"containers": [container]}, annotations=annotations)

    canary = pod(
        "a",
        annotations=announced("a").metadata.annotations,
        conditions=[{"type": UPDATE_DIGESTS, "status": "True", "message": f"Update new-0: app@{downloaded}"}],
    )
    known = (
        ImageDigest(revision="old", image="app", digest=REAL),
        ImageDigest(revision="older", image="app", digest=UNDONE, reported_by="a"),
    )
    status = StagedRolloutStatus(revision="new", stable_revision="old", image_digests=known)
    app = dataclasses.replace(workload([canary]), template_of=template_of)
    digests = learn_digests(app, StagedRollout(status=status))
    assert [each.digest for each in digests if each.revision == "new"] == [expected]


@pytest.mark.parametrize(("withdrawn", "expected"), [((), [(REAL, "a")]), (("old",), [])])
def test_edit_during_a_rollout_keeps_the_digest_of_its_canary(withdrawn, expected):
    known = ImageDigest(revision="old", image="app:old", digest=REAL, reported_by="a")
    status = StagedRolloutStatus(
        revision="old", stable_revision="older", withdrawn_revisions=withdrawn, image_digests=(known,)
    )
    templates = {"older": pod("a", "older"), "old": pod("a"), "new": pod("a")}
    app = dataclasses.replace(workload([]), template_of=templates.get)
    digests = learn_digests(app, StagedRollout(status=status))
    assert [(each.digest, each.reported_by) for each in digests if each.revision == "new"] == expected


def learned(pods, status, *, attempt=0, **fields):
    """Return each digest of the revision "new" and its reporter, which is "" if it is confirmed."""
    rollout = StagedRollout(spec=StagedRolloutSpec(attempt=attempt), status=StagedRolloutStatus(**status))
    digests = learn_digests(workload(pods, **fields), rollout)
    return [(each.digest, each.reported_by) for each in digests if each.revision == "new"]


def entry(revision, digest=REAL, **fields):
    return ImageDigest(revision=revision, image="app:new", digest=digest, **fields)


SAME_TAG = {"template_of": lambda _revision: pod("a", "new")}


@pytest.mark.parametrize(
    ("state", "reporter"), [({}, ""), ({"missing": 1}, "a"), ({"has_excluded_pods": True}, "a")]
)
def test_node_confirms_its_own_digest_only_if_it_runs_every_replica(state, reporter):
    assert learned([reporting("a", FORGED)], {"stable_revision": "new"}, **state) == [(FORGED, reporter)]


@cases(
    "state, expected",
    {
        "running": ({}, [(REAL, "a")]),
        "ended": ({"status": {"phase": "Failed"}}, []),
        "no node": ({"spec": {"nodeName": ""}}, []),
        "trial of another image": ({"annotations": in_place("a", "Trial").metadata.annotations}, []),
    },
)
def test_digest_counts_only_while_a_node_runs_the_revision(state, expected):
    report = {"type": IMAGE_DIGESTS, "status": "True", "message": f"app:new@{REAL}"}
    assert learned([pod("a", "new", conditions=[report], **state)], {}) == expected


@pytest.mark.parametrize(("previous", "digest"), [("new", REAL), ("old", FIXED)])
def test_retry_keeps_the_first_digest_of_a_revision_that_has_worked(previous, digest):
    status = {"previous_revision": previous, "image_digests": (entry("new", reported_by="a"),)}
    assert learned([reporting("a", FIXED)], status, attempt=1) == [(digest, "a")]


@cases(
    "known, state, expected",
    {
        "stable": (entry("old"), {}, [(REAL, "")]),
        "unconfirmed": (entry("old", reported_by="a"), {}, []),
        "pushed": (entry("old", pushed=True), {}, []),
        "another revision": (entry("older"), {}, []),
        "rollout has started": (entry("old"), {"revision": "new"}, []),
        "undo of an unfinished rollout": (entry("older"), {"revision": "older", "revisions": {"new": 1}}, []),
    },
)
def test_revision_inherits_no_digest_that_may_be_wrong_for_it(known, state, expected):
    status = {"revision": "old", "stable_revision": "old", "image_digests": (known,)}
    assert learned([], status | state, **SAME_TAG) == expected


@cases(
    "revision, stable, node, state, expected",
    {
        "rollout follows its canary": ("new", "old", "b", {}, (REAL, "Tag")),
        "stable": ("new", "new", "b", {}, (FIXED, "Digest")),
        "fallback": ("older", "old", "b", {}, (FIXED, "Digest")),
        "first start of a workload": ("new", "new", "c", {"revisions": {"new": 1}}, ("", "Tag")),
    },
)
def test_nodes_that_disagree_keep_their_own_digests_except_in_a_rollout(
    revision, stable, node, state, expected
):
    digests = (entry(revision, reported_by="a"), entry(revision, FIXED, reported_by="b"))
    status = StagedRolloutStatus(stable_revision=stable, image_digests=digests)
    (pin,) = RevisionImages(workload([], **SAME_TAG, **state), status).pins(revision, node)
    assert (pin.digest, pin.source) == expected


@pytest.mark.parametrize(("state", "expected"), [("Failed", True), ("Reverting", True), ("Updated", False)])
def test_pod_of_a_node_that_goes_back_ignores_metered_hours(state, expected):
    images = RevisionImages(workload([]), StagedRolloutStatus(nodes=(NodeProgress(name="a", state=state),)))
    assert pod_images_of(images.pinned(pod("a"))).is_recovery == expected


def test_running_pod_gets_missing_pins_and_keeps_those_of_a_deleted_revision():
    status = StagedRolloutStatus(stable_revision="old")
    pinned = RevisionImages(workload([]), status).pinned
    pods = [pod("a"), pinned(pod("b")), pinned(pod("c", "older")), pod("d", status={"phase": "Failed"})]
    images = RevisionImages(workload(pods, revisions={"old": 2, "new": 3}), status)
    assert [each.metadata.name for each, _ in images.changes()] == ["a"]


@cases(
    "known, others, expected",
    {
        "confirmed": (entry("old"), [], (REAL, "")),
        "unconfirmed": (entry("old", FORGED, reported_by="b"), [], (UNDONE, "a")),
        "pushed": (entry("old", pushed=True), [], (UNDONE, "a")),
        "another revision": (entry("deleted"), [], (UNDONE, "a")),
        "a pod has started": (entry("old"), [pod("b", "new")], (UNDONE, "a")),
    },
)
def test_undone_image_is_replaced_only_by_a_confirmed_stable_one_before_it_starts(known, others, expected):
    def template_of(revision):
        restart = {"kubectl.kubernetes.io/restartedAt": TIME} if revision == "older" else {}
        return pod("a", "new", annotations=restart)

    report = {"type": UPDATE_DIGESTS, "status": "True", "message": f"Update new-0: app:new@{UNDONE}"}
    status = {
        "revision": "new",
        "stable_revision": "old",
        "image_digests": (known, entry("older", UNDONE, reported_by="a")),
    }
    assert learned([announced("a", conditions=[report]), *others], status, template_of=template_of) == [
        expected
    ]


@pytest.mark.parametrize(("withdrawn", "expected"), [((), [(REAL, "a")]), (("new",), [])])
def test_return_to_a_revision_keeps_its_digest_unless_it_was_withdrawn(withdrawn, expected):
    status = {"revision": "old", "image_digests": (entry("new", reported_by="a"),)}
    assert learned([], status | {"withdrawn_revisions": withdrawn}) == expected


def test_digests_are_dropped_with_their_revision():
    status = StagedRolloutStatus(image_digests=(entry("old"), entry("deleted")))
    assert learn_digests(workload([]), StagedRollout(status=status)) == (entry("old"),)


@pytest.mark.parametrize(("image", "count"), [("app:new", 1), (f"app@{REAL}", 0)])
def test_no_pin_overrides_a_digest_in_the_template(image, count):
    app = workload([], new_spec={"containers": [{"name": "main", "image": image}]})
    assert len(RevisionImages(app, StagedRolloutStatus()).pins("new", "a")) == count


@cases(
    "source, current, state, expected",
    {
        "restored": ("older", "old", SAME_TAG, [REAL]),
        "another template": ("older", "old", {}, []),
        "deleted revision": ("deleted", "old", SAME_TAG, []),
        "rollout has started": ("older", "new", SAME_TAG, []),
    },
)
def test_undo_under_a_new_name_keeps_the_digest_of_the_restored_revision(source, current, state, expected):
    record = stamp.encode(stamp.Record(supplements={source: {}}))
    rollout = StagedRollout(
        metadata=meta_v1.ObjectMeta(annotations={stamp.RECORD_ANNOTATION: record}),
        status=StagedRolloutStatus(revision=current, image_digests=(entry(source),)),
    )
    digests = learn_digests(workload([], **state), rollout)
    assert [each.digest for each in digests if each.revision == "new"] == expected
