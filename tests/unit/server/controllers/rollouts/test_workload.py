"""Tests how the settings of each kind of workload limit a staged rollout, and which pods it creates."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.daemonset import rollout as daemonset
from edgekube.server.controllers.deployment import staged as deployment
from edgekube.server.controllers.deployment.plan import new_replica_set
from edgekube.server.controllers.rollouts.reconciler import Directions
from edgekube.server.controllers.rollouts.workload import (
    has_images,
    intended_node,
    lacks_node,
    preferring_node,
    replicas_of,
    trial_states,
)
from edgekube.server.controllers.statefulset import rollout as statefulset
from tests.support.rollout_states import TIME, node, observe, owner, pod, stored, successor, workload
from tests.support.tables import cases

TEMPLATES = SimpleNamespace(
    current="new",
    numbers={},
    name=str,
    template=lambda revision: replace(
        owner().spec.template, spec=pod("a", revision, spec={"nodeName": ""}).spec
    ),
)


def rolling(**fields):
    return {"type": "RollingUpdate", "rollingUpdate": fields}


def describe(kind, strategy, *, pods=(), **spec):
    described = owner(kind, replicas=4, strategy=strategy, updateStrategy=strategy, **spec)
    if kind == "Deployment":
        return deployment.describe(described, [new_replica_set(described, 4, 1)], pods=pods)
    if kind == "StatefulSet":
        return statefulset.describe(described, pods, templates=TEMPLATES)
    nodes = [node("a"), node("b"), node("c", taints=[{"key": "x", "effect": "NoSchedule"}])]
    return daemonset.describe(described, pods, templates=TEMPLATES, nodes=nodes)


@pytest.mark.parametrize(
    ("kind", "strategy", "limit", "surges"),
    [
        ("DaemonSet", rolling(maxUnavailable="50%"), 1, False),
        ("DaemonSet", rolling(maxUnavailable=0, maxSurge=2), 2, True),
        ("Deployment", rolling(maxUnavailable=2, maxSurge=0), 2, False),
        ("Deployment", rolling(maxUnavailable=1, maxSurge=3), 1, True),
        ("Deployment", {"type": "Recreate"}, 4, False),
        ("StatefulSet", rolling(), 1, False),
    ],
)
def test_strategy_limits_the_pods_that_switch_or_overlap(kind, strategy, limit, surges):
    described = describe(kind, strategy)
    assert (described.max_unavailable, described.surges, described.suspension) == (limit, surges, "")


@pytest.mark.parametrize(
    ("kind", "strategy", "spec", "reason"),
    [
        ("DaemonSet", {"type": "OnDelete"}, {}, "OnDelete"),
        ("StatefulSet", {"type": "OnDelete"}, {}, "OnDelete"),
        ("StatefulSet", rolling(partition=4), {}, "partition"),
        ("Deployment", rolling(), {"paused": True}, "paused"),
    ],
)
def test_workload_can_forbid_updates(kind, strategy, spec, reason):
    assert reason in describe(kind, strategy, **spec).suspension


def test_partition_protects_the_lower_ordinals():
    pods = [pod("app-1"), pod("app-2"), pod("app-3", deletion_timestamp=TIME)]
    described = describe("StatefulSet", rolling(partition=2), pods=pods)
    assert (described.pods, described.missing, described.has_excluded_pods) == (pods[1:], 1, True)


def test_daemon_on_a_tainted_node_gets_no_replacement():
    assert describe("DaemonSet", rolling(), pods=[pod("c")]).daemon_nodes == {
        "a",
        "b",
        "c",
    }


@pytest.mark.parametrize(("ordinal", "expected"), [(0, ("app:old", "")), (1, ("app:new", "a"))])
def test_statefulset_pod_returns_with_the_revision_of_its_node(ordinal, expected):
    directions = Directions(
        rollout=observe([], status={"replacements": {"app-1": "a"}}).rollout, revisions={"a": "new"}
    )
    created = statefulset.staged_pod(
        owner("StatefulSet"), ordinal, templates=TEMPLATES, directions=directions
    )
    assert (created.spec.containers[0].image, intended_node(created)) == expected


@cases(
    "pods, state, strategy, expected",
    {
        "successor is no replica": ([pod("a"), successor("a"), pod("b")], "Switching", "Recreate", []),
        "scaled up": ([pod("a")], "Switching", "Recreate", [("app:old", "")]),
        "recreated": ([pod("b")], "Switching", "Recreate", [("app:new", "a")]),
        "still terminating": (
            [pod("a", deletion_timestamp=TIME), pod("b")],
            "Switching",
            "RollingUpdate",
            [],
        ),
        "may still run offline": ([pod("a", deletion_timestamp=TIME), pod("b")], "Offline", "Recreate", []),
    },
)
def test_deployment_creates_a_new_pod_only_for_its_wave_and_after_the_old_one_has_stopped(
    make, pods, state, strategy, expected
):
    sets = [make.replica_set(name, image=f"app:{name}") for name in ("old", "new")]
    rollout = observe([], status=stored("a", state) | {"replacements": {"a": "a"}}).rollout
    scaling = deployment.plan_scaling(
        owner(replicas=2, strategy={"type": strategy}),
        sets,
        pods=pods,
        pods_before=pods,
        directions=Directions(rollout=rollout, revisions={"a": "new"}),
        now=0,
    )
    assert [(each.spec.containers[0].image, intended_node(each)) for each in scaling.create] == expected
    assert not scaling.delete


@cases(
    "reason, was_terminating, count",
    {
        "offline": ("NodeOffline", True, 1),
        "online, but waiting for a repair": ("AwaitsRepair", True, 0),
        "deleted after the rollout's plan": ("NodeOffline", False, 0),
    },
)
def test_terminating_pod_is_replaced_early_only_if_the_plan_has_given_up_its_node(
    make, reason, was_terminating, count
):
    terminating = pod("a", deletion_timestamp=TIME)
    rollout = observe([], status=stored("a", "Offline", reason=reason) | {"replacements": {"a": "a"}}).rollout
    scaling = deployment.plan_scaling(
        owner(replicas=1, strategy={"type": "RollingUpdate"}),
        [make.replica_set("old", image="app:old")],
        pods=[terminating],
        pods_before=[terminating if was_terminating else pod("a")],
        directions=Directions(rollout=rollout),
        now=0,
    )
    assert len(scaling.create) == count


@pytest.mark.parametrize(("deleted", "expected"), [({}, "a"), ({"deletion_timestamp": TIME}, "a-next")])
def test_successor_counts_as_the_replica_once_its_predecessor_ends(deleted, expected):
    (replica,) = replicas_of(workload([pod("a", **deleted), successor("a", "Committed")]))
    assert replica.pod.metadata.name == expected


@pytest.mark.parametrize(("bound_to", "expected"), [("", "b"), ("a", "a")])
def test_pod_belongs_to_its_preferred_node_until_it_is_bound(bound_to, expected):
    assert intended_node(preferring_node(pod("a", spec={"nodeName": bound_to}), "b")) == expected


@cases(
    "revision, pushes_of, expected",
    {
        "same push": ("old", lambda _: {"app:new": "digest"}, True),
        "tag was pushed again": ("old", lambda revision: {"app:new": revision}, False),
        "unknown revision": ("gone", lambda _: {}, False),
    },
)
def test_same_tag_is_the_same_image_only_with_the_same_push(revision, pushes_of, expected):
    assert has_images(workload([], pushes_of=pushes_of), revision, images=("app:new",)) is expected


@pytest.mark.parametrize(("state", "expected"), [("Trial", {"a", "a-next"}), ("RolledBack", set())])
def test_server_judges_a_pod_again_after_its_trial_has_failed(state, expected):
    assert trial_states(workload([pod("a"), successor("a", state)])).keys() == expected


@cases(
    "label, volume, is_excused",
    {
        "Secret": ("pod-template-hash", {"secret": {"secretName": "x"}}, True),
        "projected volume": ("pod-template-hash", {"projected": {"sources": []}}, True),
        "claim": ("pod-template-hash", {"persistentVolumeClaim": {"claimName": "x"}}, False),
        "label": ("tier", {"secret": {"secretName": "x"}}, False),
    },
)
def test_unscheduled_pod_counts_only_against_a_change_that_affects_placement(label, volume, is_excused):
    def template_of(revision):
        spec = pod("a", spec={"volumes": [{"name": revision, **volume}]}).spec
        return core_v1.PodTemplateSpec(metadata=meta_v1.ObjectMeta(labels={label: revision}), spec=spec)

    described = workload([], template_of=template_of)
    unbound = pod("a", "new", spec={"nodeName": ""})
    assert lacks_node(described, unbound, even_with="old") is is_excused
    assert not lacks_node(described, unbound, even_with="gone")
