"""Tests when the pods on an offline primary count as stopped."""

import pytest

from edgekube.api.edge.local_volumes import VolumeFencing
from edgekube.server.controllers.volumes.local_volumes.fencing import fencing_to_record, have_pods_stopped
from edgekube.server.controllers.volumes.local_volumes.plan import depends_on_time
from tests.support.controllers.local_volumes import (
    OFFLINE,
    WRITTEN_OFF,
    pod,
    state,
    volume,
)
from tests.support.tables import cases

UNFENCED = VolumeFencing(has_unfenced_pods=True)
SHORT = VolumeFencing(lease_seconds=30)
LONG = VolumeFencing(lease_seconds=90)


@cases(
    "recorded, pods, fields, expected",
    {
        "all pods are fenced": (None, [pod(lease=30), pod(lease=90), pod(lease=60)], {}, LONG),
        "one pod is not": (None, [pod(lease=30), pod()], {}, UNFENCED),
        "it is terminating": (None, [pod(lease=30), pod(is_deleted=True)], {}, UNFENCED),
        "it has terminated": (None, [pod(lease=30), pod(phase="Failed")], {}, SHORT),
        "it is on another node": (None, [pod(lease=30), pod("b")], {}, SHORT),
        "node does not fence": (None, [pod(lease=30)], {"a": {"labels": {}}}, UNFENCED),
        "static pod": (None, [pod(lease=30, annotations={"kubernetes.io/config.mirror": "x"})], {}, UNFENCED),
        "no pod was seen": (None, [], {}, None),
        "pod was deleted by force": (UNFENCED, [], {"same_pods_seconds": 1}, UNFENCED),
        "unfenced pod was replaced": (UNFENCED, [pod(lease=30)], {}, UNFENCED),
        "longer lease was replaced": (LONG, [pod(lease=30)], {}, LONG),
        "node knows the replacement": (UNFENCED, [pod(lease=30)], {"same_pods_seconds": 1}, SHORT),
        "unfenced pod was added": (LONG, [pod()], {}, UNFENCED),
    },
)
def test_record_describes_the_least_fenced_pod_that_may_still_run(recorded, pods, fields, expected):
    assert fencing_to_record(state(volume(fencing=recorded), pods=pods, **fields)) == expected


@cases(
    "recorded, fields, expected",
    {
        "lease has expired": (SHORT, {}, True),
        "one second early": (SHORT, {"lease_age_seconds": 29}, False),
        "online": (SHORT, {"a": {}}, False),
        "no record": (None, {}, False),
        "unfenced": (UNFENCED, {}, False),
        "out of service": (UNFENCED, {"a": WRITTEN_OFF}, True),
        "all pods are deleted": (SHORT, {"pods": [pod(is_deleted=True), pod("")]}, True),
        "one lease could be renewed": (SHORT, {"pods": [pod(is_deleted=True), pod()]}, False),
    },
)
def test_pods_have_stopped_only_with_proof(recorded, fields, expected):
    assert (
        have_pods_stopped(state(volume(fencing=recorded), **{"a": OFFLINE, "lease_age_seconds": 30} | fields))
        is expected
    )


@pytest.mark.parametrize(
    ("fields", "expected"), [({}, False), ({"a": OFFLINE}, True), ({"pods": [pod(lease=30)]}, True)]
)
def test_volume_is_checked_again_while_it_waits_for_a_lease(fields, expected):
    assert depends_on_time(state(volume(fencing=UNFENCED), same_pods_seconds=600, **fields)) is expected


def test_record_is_removed_when_a_volume_no_longer_has_copies():
    assert fencing_to_record(state(volume(copies=1, fencing=SHORT), pods=[pod(lease=30)])) is None


def test_record_outlasts_the_removal_of_the_primary():
    found = state(volume(fencing=SHORT), pods=[pod(lease=30)])
    del found.nodes["a"]
    assert fencing_to_record(found) == SHORT
