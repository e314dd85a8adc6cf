"""Tests which revision an undo restores, and how the history distinguishes revisions."""

import json

from edgekube.api.kinds.edgekube_rollouts_v1 import (
    HistoryEntry,
    ImageDigest,
    StagedRollout,
    StagedRolloutStatus,
)
from edgekube.cli.rollout.revisions import history_rows, last_working
from edgekube.cli.rollout.workloads import Revision
from tests.support.tables import cases


def revision(number, name):
    annotations = {"edgekube.io/contents": json.dumps({"ConfigMap/settings": name})}
    spec = {"containers": [{"name": "main", "image": "app"}]}
    return Revision(number, name, {"metadata": {"annotations": annotations}, "spec": spec}, "")


def decided(state, reason=""):
    return {"history": (HistoryEntry(time="", revision="b", subject="rollout", state=state, reason=reason),)}


REVISIONS = [revision(1, "a"), revision(2, "b")]


@cases(
    "status, expected",
    {
        "no policy": ({}, "b"),
        "complete": (decided("Complete"), "b"),
        "rolled back": ({"withdrawn_revisions": ("b",)}, "a"),
        "superseded": (decided("Progressing"), "a"),
        "superseded long ago": ({"previous_revision": "a"}, "a"),
        "failed later": (decided("Complete", "TooManyFailures") | {"previous_revision": "b"}, "a"),
        "none has worked": ({"withdrawn_revisions": ("a", "b")}, None),
    },
)
def test_undo_skips_the_revisions_that_did_not_work(status, expected):
    found = last_working(REVISIONS, StagedRolloutStatus(**status))
    assert (found and found.hash) == expected


def test_rows_with_the_same_tag_differ():
    digests = tuple(ImageDigest(revision=each, image="app", digest=f"sha256:{each * 64}") for each in "ab")
    status = StagedRolloutStatus(stable_revision="a", withdrawn_revisions=("b",), image_digests=digests)
    rows = history_rows(REVISIONS, StagedRollout(status=status))
    assert [(row["outcome"], row["digests"], row["edited"]) for row in rows] == [
        ("Stable", ["sha256:aaaaaaaaaaaa"], []),
        ("Withdrawn", ["sha256:bbbbbbbbbbbb"], ["ConfigMap/settings"]),
    ]
