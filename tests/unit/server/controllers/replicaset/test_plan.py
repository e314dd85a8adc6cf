"""Tests how many pods a ReplicaSet creates, and which pods it deletes first."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.types import apps_v1
from edgekube.server.controllers.controller_refs import get_controller_of, plan_ownership
from edgekube.server.controllers.replicaset.plan import (
    BURST,
    new_pod,
    plan,
    with_replica_failure,
    without_replica_failure,
)

NOW = 1_000_000.0
GONE = "2026-01-01T00:00:00Z"


def test_replica_set_creates_missing_pods_from_its_template(make):
    rs = make.replica_set(replicas=3)
    assert plan(rs, [make.pod(owner=rs)], [], NOW).create == 2
    pod = new_pod(rs)
    assert pod.metadata.generate_name == "web-1-"
    assert get_controller_of(pod).uid == rs.metadata.uid
    assert pod.metadata.labels == {"app": "web"}


def test_replica_set_does_not_count_failed_or_terminating_pods(make):
    rs = make.replica_set(replicas=2)
    pods = [make.pod("a", phase="Failed"), make.pod("b", deletion_timestamp=GONE), make.pod("c")]
    decided = plan(rs, pods, [], NOW)
    assert decided.create == 1
    assert decided.status.replicas == 1


def test_terminating_replica_set_neither_creates_nor_deletes_pods(make):
    rs = make.replica_set(replicas=3, deletion_timestamp=GONE)
    assert plan(rs, [], [], NOW).create == 0
    assert plan(rs, [make.pod(str(n)) for n in range(5)], [], NOW).delete == ()


def test_huge_replica_set_creates_pods_in_limited_bursts(make):
    assert plan(make.replica_set(replicas=5 * BURST), [], [], NOW).create == BURST


ranked = [
    ({"name": "unassigned", "phase": "Pending"}, {"name": "assigned", "phase": "Pending", "node": "n1"}),
    ({"name": "pending", "node": "n1", "phase": "Pending"}, {"name": "running", "node": "n1"}),
    ({"name": "unready", "node": "n1"}, {"name": "ready", "node": "n1", "ready": 1.0}),
    (
        {"name": "cheap", "node": "n1", "annotations": {"controller.kubernetes.io/pod-deletion-cost": "-5"}},
        {"name": "dear", "node": "n1"},
    ),
    ({"name": "fresh", "node": "n1", "ready": 9.0}, {"name": "old", "node": "n1", "ready": 1.0}),
    ({"name": "restarting", "node": "n1", "restarts": 3}, {"name": "calm", "node": "n1"}),
    ({"name": "young", "node": "n1", "created": 9.0}, {"name": "aged", "node": "n1", "created": 1.0}),
]


@pytest.mark.parametrize(("first", "second"), ranked, ids=[pair[0]["name"] for pair in ranked])
def test_replica_set_deletes_pods_in_the_kubernetes_ranking_order(make, first, second):
    rs = make.replica_set(replicas=1)
    pods = [make.pod(**second), make.pod(**first)]
    assert [pod.metadata.name for pod in plan(rs, pods, pods, NOW).delete] == [first["name"]]


def test_replica_set_deletes_pods_first_from_the_node_with_the_most_replicas(make):
    rs = make.replica_set(replicas=2)
    pods = [make.pod("alone", node="n2"), make.pod("a", node="n1"), make.pod("b", node="n1")]
    assert plan(rs, pods, pods, NOW).delete[0].spec.node_name == "n1"


def test_a_pod_is_available_after_min_ready_seconds(make):
    rs = make.replica_set(replicas=1)
    rs = msgspec.structs.replace(rs, spec=msgspec.structs.replace(rs.spec, min_ready_seconds=10))
    decided = plan(rs, [make.pod(ready=NOW - 4)], [], NOW)
    assert (decided.status.ready_replicas, decided.status.available_replicas, decided.requeue_after) == (
        1,
        None,
        6,
    )
    decided = plan(rs, [make.pod(ready=NOW - 10)], [], NOW)
    assert (decided.status.available_replicas, decided.requeue_after) == (1, None)


def test_replica_failure_condition_is_added_updated_on_a_new_reason_and_removed():
    status = with_replica_failure(
        apps_v1.ReplicaSetStatus(replicas=0), reason="FailedCreate", message="quota", now=NOW
    )
    assert status.conditions[0].reason == "FailedCreate"
    assert with_replica_failure(status, reason="FailedCreate", message="quota", now=NOW + 9) == status
    # The message names a different pod each time, so a new message alone causes no write.
    assert (
        with_replica_failure(status, reason="FailedCreate", message="quota of web-x7", now=NOW + 9) == status
    )
    other = with_replica_failure(status, reason="FailedDelete", message="no", now=NOW + 9)
    assert [(c.reason, c.message) for c in other.conditions] == [("FailedDelete", "no")]
    assert without_replica_failure(status).conditions == ()


def test_replica_set_keeps_owned_pods_adopts_orphans_and_releases_non_matching_pods(make):
    rs = make.replica_set()
    other = make.replica_set("other")
    owned = make.pod("mine", owner=rs)
    orphan = make.pod("stray")
    relabeled = make.pod("left", owner=rs, labels={"app": "db"})
    foreign = make.pod("foreign", owner=other)
    terminating = make.pod("going", deletion_timestamp=GONE)
    claimed = plan_ownership(rs, rs.spec.selector, [owned, orphan, relabeled, foreign, terminating])
    assert (claimed.owned, claimed.adopt, claimed.release) == ((owned,), (orphan,), (relabeled,))


def test_replica_set_does_not_adopt_mirror_pods(make):
    """Otherwise, a stolen node could make a ReplicaSet delete its real pods."""
    rs = make.replica_set()
    pod = make.pod("static")
    mirror = replace(pod, metadata=replace(pod.metadata, annotations={MIRROR_ANNOTATION: "x"}))
    assert plan_ownership(rs, rs.spec.selector, [mirror]).adopt == ()


@given(desired=st.integers(0, 30), current=st.integers(0, 30))
def test_replica_set_controller_creates_or_deletes_exactly_enough_pods_to_match_replicas(
    make_any, desired, current
):
    rs = make_any.replica_set(replicas=desired)
    decided = plan(rs, [make_any.pod(f"p{n}") for n in range(current)], [], NOW)
    assert current + decided.create - len(decided.delete) == desired
    assert not (decided.create and decided.delete)
