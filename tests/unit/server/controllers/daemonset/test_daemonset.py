"""Tests the DaemonSet controller with a table of plans and against the real API server."""

import dataclasses
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.daemonset.daemon_pods import new_pod, node_fit, target_node
from edgekube.server.controllers.daemonset.plan import ObservedDaemonSet, plan, status
from edgekube.server.controllers.daemonset.rollout import describe

NOW = 1000.0
TAINT = core_v1.Taint(key="only", value="gpu", effect="NoSchedule")
EVICT = core_v1.Taint(key="only", value="gpu", effect="NoExecute")


def daemon(make, *, surge=None, unavailable=None, kind="RollingUpdate", **spec):
    rolling = apps_v1.RollingUpdateDaemonSet(max_surge=surge, max_unavailable=unavailable)
    return apps_v1.DaemonSet(
        metadata=make.meta("logs"),
        spec=apps_v1.DaemonSetSpec(
            selector=meta_v1.LabelSelector(match_labels={"app": "web"}),
            template=make.template(),
            update_strategy=apps_v1.DaemonSetUpdateStrategy(
                type=kind, rolling_update=rolling if kind == "RollingUpdate" else None
            ),
            **spec,
        ),
    )


def observed_state(make, owner, text):
    """Build an ObservedDaemonSet from a compact description such as `a:r b: c:r'`.

    Each word is a node name, a colon and one letter per pod: r (ready), u (unready), f (failed) or t
    (terminating). A `'` marks a pod of the old template. A leading T or E gives the node a NoSchedule or
    NoExecute taint.
    """
    nodes = []
    pods = []
    for word in text.split():
        name, letters = word.split(":")
        taints = {"T": (TAINT,), "E": (EVICT,)}.get(letters[:1], ())
        nodes.append(make.node(name, taints=taints))
        for number, mark in enumerate(
            letters.lstrip("TE")
            .replace("'", "' ")
            .replace("r", "r ")
            .replace("u", "u ")
            .replace("f", "f ")
            .replace("t", "t ")
            .replace(" '", "'")
            .split()
        ):
            meta = {"labels": {"app": "web", REVISION_LABEL: "old" if mark.endswith("'") else "new"}}
            if mark[0] == "t":
                meta["deletion_timestamp"] = format_time(NOW)
            pods.append(
                make.pod(
                    f"logs-{name}{number}",
                    owner=owner,
                    node=name,
                    ready=0.0 if mark[0] in "rt" else None,
                    phase="Failed" if mark[0] == "f" else "Running",
                    created=number,
                    **meta,
                )
            )
    return ObservedDaemonSet(owner=owner, nodes=nodes, pods=pods, revision_hash="new", now=NOW)


@pytest.mark.parametrize(
    ("spec", "text", "expected"),
    [
        ({}, "a: b:", "+a +b"),
        ({}, "a:r b:r", ""),
        ({}, "a:rr", "-a1"),
        ({}, "a:T", ""),
        ({}, "a:Tr", ""),
        ({}, "a:Er", "-a0"),
        ({}, "a:t", ""),
        ({}, "a:f", "!a0"),
        ({}, "a:r' b:r' c:r'", "-a0"),
        ({}, "a:r' b:u c:r'", ""),
        ({}, "a:u' b:u' c:r'", "-a0 -b0"),
        ({"unavailable": 2}, "a:r' b:r' c:r'", "-a0 -b0"),
        ({"unavailable": "50%"}, "a:r' b:r' c:r' d:r", "-a0 -b0"),
        ({"kind": "OnDelete"}, "a:r' b:r'", ""),
        ({"surge": 1, "unavailable": 0}, "a:r' b:r'", "+a"),
        ({"surge": 1, "unavailable": 0}, "a:r'u b:r'", ""),
        ({"surge": 1, "unavailable": 0}, "a:r'r b:r'", "-a0"),
        ({"surge": 1, "unavailable": 0}, "a:r b:r'", "+b"),
    ],
)
def test_daemon_set_controller_chooses_the_expected_pods_to_create_and_delete(make, spec, text, expected):
    decided = plan(observed_state(make, daemon(make, **spec), text))
    created = [f"+{node}" for node in decided.create]
    deleted = [f"-{pod.metadata.name.rpartition('-')[2]}" for pod in decided.delete]
    failed = [f"!{pod.metadata.name.rpartition('-')[2]}" for pod in decided.failed]
    assert " ".join(created + deleted + failed) == expected


def test_daemon_set_does_not_delete_a_pod_that_has_no_target_node(make):
    facts = observed_state(make, daemon(make), "a:r")
    unassigned = make.pod("unassigned", owner=facts.owner)
    assert not plan(dataclasses.replace(facts, pods=(*facts.pods, unassigned))).delete


def test_daemon_set_status_counts_scheduled_ready_updated_and_misscheduled_pods(make):
    found = status(observed_state(make, daemon(make), "a:r b:u c: d:Tr e:r'"), 0)
    assert (found.desired_number_scheduled, found.current_number_scheduled, found.number_ready) == (4, 3, 2)
    assert (found.number_available, found.number_unavailable, found.number_misscheduled) == (2, 2, 1)
    assert found.updated_number_scheduled == 2


@pytest.mark.parametrize(("node_name", "tainted"), [("", {"b", "c"}), ("a", set())])
def test_rollout_knows_the_nodes_that_only_a_taint_excludes(make, node_name, tainted):
    owner = daemon(make)
    template = replace(owner.spec.template, spec=replace(owner.spec.template.spec, node_name=node_name))
    owner = replace(owner, spec=replace(owner.spec, template=template))
    nodes = [
        make.node("a", taints=(TAINT,)),
        make.node("b", taints=(TAINT,)),
        make.node("c", taints=(EVICT,)),
    ]
    workload = describe(owner, [new_pod(owner, "a", "old")], templates=Mock(current="new"), nodes=nodes)
    assert (workload.daemon_nodes, workload.tainted_nodes) == ({"a"}, tainted)


def test_daemon_set_pods_tolerate_cordoned_and_unreachable_nodes(make):
    owner = daemon(make)
    cordoned = core_v1.Taint(key="node.kubernetes.io/unschedulable", effect="NoSchedule")
    lost = core_v1.Taint(key="node.kubernetes.io/unreachable", effect="NoExecute")
    assert node_fit(owner, make.node("a", taints=(cordoned, lost))) == (True, True, True)
    pod = new_pod(owner, "a", "hash")
    assert target_node(pod) == "a"
    assert pod.metadata.labels[REVISION_LABEL] == "hash"


async def test_daemon_set_runs_one_pod_per_node_and_rolls_out_template_changes(control_plane):
    for name in ("n1", "n2"):
        await control_plane.node(name)
    labels = {"app": "logs"}
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=labels),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="logs", image="logs:1"),)),
    )
    await control_plane.client.create(
        apps.DAEMON_SETS,
        apps_v1.DaemonSet(
            metadata=meta_v1.ObjectMeta(name="logs", namespace="default"),
            spec=apps_v1.DaemonSetSpec(
                selector=meta_v1.LabelSelector(match_labels=labels), template=template
            ),
        ),
    )

    def everywhere(nodes, generation=1):
        async def check():
            found = await control_plane.client.get(apps.DAEMON_SETS, Key("default", "logs"))
            status = found.status
            return status is not None and (
                status.observed_generation,
                status.number_available,
                status.updated_number_scheduled,
            ) == (generation, nodes, nodes)

        return control_plane.eventually(check)

    await everywhere(2)
    await control_plane.node("n3")
    await everywhere(3)
    pods = await control_plane.list(core.PODS, namespace="default")
    assert sorted(pod.spec.node_name for pod in pods) == ["n1", "n2", "n3"]
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "logs", "image": "logs:2"}]}}}}
    await control_plane.client.patch(apps.DAEMON_SETS, Key("default", "logs"), patch)
    await everywhere(3, generation=2)
    pods = await control_plane.list(core.PODS, namespace="default")
    assert {pod.spec.containers[0].image for pod in pods} == {"logs:2"}
    await control_plane.quiet()
