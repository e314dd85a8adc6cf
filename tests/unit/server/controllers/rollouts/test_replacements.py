"""Tests which deleted pods are replaced with the revision of their node."""

import dataclasses

from msgspec.structs import replace

from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress
from edgekube.server.controllers.rollouts.plan import plan
from tests.support.rollout_states import OFFLINE, observe, owner, pod
from tests.support.tables import cases

HOST_PATH = {"name": "files", "hostPath": {"path": "/srv/data"}}
CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
LOCAL = {"local_replacements": {"b": "b"}}
TOLERATES_ALL = {"new_spec": {"tolerations": [{"operator": "Exists"}]}}


def with_volumes(*volumes):
    mounts = [{"name": each["name"], "mountPath": "/" + each["name"]} for each in volumes]
    return {"volumes": volumes, "containers": [{"name": "main", "image": "app", "volumeMounts": mounts}]}


def tainted(effect):
    return {"nodes": {"b": {"taints": [{"key": "busy", "effect": effect}]}}}


@cases(
    "state, is_owed",
    {
        "open": ({}, True),
        "offline": ({"nodes": {"b": OFFLINE}}, False),
        "closed": (tainted("NoSchedule"), False),
        "evicting": (tainted("NoExecute"), False),
        "only avoided": (tainted("PreferNoSchedule"), True),
        "tolerated": (tainted("NoSchedule") | TOLERATES_ALL, True),
        "no longer selected": ({"new_spec": {"nodeSelector": {"pool": "other"}}}, False),
    },
)
def test_local_replacement_is_owed_only_while_its_node_accepts_it(state, is_owed):
    for stored in (LOCAL, LOCAL | {"replacements": {"b": "b"}}):
        status = plan(observe([pod("a")], status=stored, missing=1, **state)).status
        assert status.replacements == status.local_replacements == ({"b": "b"} if is_owed else {})


def test_cordon_counts_before_its_taint_arrives_and_so_does_a_deleted_node():
    observed = observe([pod("a")], status=LOCAL, missing=1)
    cordoned = replace(observed.nodes["b"], spec=replace(observed.nodes["b"].spec, unschedulable=True))
    for nodes in (observed.nodes | {"b": cordoned}, {"a": observed.nodes["a"]}):
        assert not plan(dataclasses.replace(observed, nodes=nodes)).status.replacements


def test_other_replacement_is_owed_on_any_node_until_it_has_been_created():
    created = pod("a2", annotations={"edgekube.io/previous-pod": "a"})
    stored = {"replacements": {"a": "a", "b": "b"}}
    status = plan(observe([created], status=stored, missing=1, **tainted("NoSchedule"))).status
    assert (status.replacements, status.local_replacements) == ({"b": "b"}, {})


@cases(
    "first, volumes, kind, anywhere, local",
    {
        "without data": (pod("a", ready=False), (), "Deployment", "b", "a"),
        "with the node's files": (pod("a", ready=False), (HOST_PATH,), "Deployment", "", "ab"),
        "with a claim too": (pod("a", ready=False), (HOST_PATH, CLAIM), "Deployment", "b", "a"),
        "nothing fails": (pod("a"), (HOST_PATH,), "Deployment", "", ""),
        "StatefulSet with the node's files": (pod("a"), (HOST_PATH,), "StatefulSet", "", "b"),
    },
)
def test_older_revision_leaves_its_node_only_without_that_nodes_files(first, volumes, kind, anywhere, local):
    nodes = tuple(
        NodeProgress(name=name, state="Pending", fallback_revision=fallback)
        for name, fallback in {"a": "old", "b": "older"}.items()
    )
    stored = {"phase": "RolledBack", "nodes": nodes, "stable_order": ("older", "old")}
    pods = [first, pod("b", "older", spec=with_volumes(*volumes))]
    status = plan(observe(pods, status=stored, age=90, owner=owner(kind))).status
    assert (set(status.replacements), set(status.local_replacements)) == (set(anywhere), set(local))


@cases("returning, revision", {"rollback on a closed node": (("a",), "old"), "other pod": ((), "new")})
def test_only_the_fallback_may_use_the_exception_for_a_closed_node(returning, revision):
    stored = {"replacements": {"a": "a"}, "returning_pods": returning}
    assert plan(observe([], status=stored, missing=1, max_unavailable=2)).revisions == {"a": revision}
