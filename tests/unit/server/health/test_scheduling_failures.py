"""Tests that each failure of the real scheduler is traced to its cause."""

from dataclasses import replace

import msgspec
import pytest

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.helpers.persistent_volumes import BIND_COMPLETED, LOCAL_PATH, PROVISIONED_BY
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import format_time
from edgekube.lib.problems.catalog import CATALOG
from edgekube.server.health.scheduling_failures import ObservedCluster, scheduling_failure
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.node_info import Storage, pod_info
from edgekube.server.scheduler.plugins import FILTERS, Plugins
from edgekube.server.scheduler.schedule_pod import Unschedulable, schedule_pod

NOW = 1_800_000_000
HOST = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
CAMERA = {"edgekube.io/camera": "1"}
OFFLINE = [{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]
RESERVED = [{"key": "Insufficient", "value": "resourceclaims", "effect": "NoSchedule"}]
WEB = {"matchLabels": {"app": "web"}}
DATA = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]
PORT = {"ports": [{"containerPort": 80, "hostPort": 80}]}


def node(name, *, has=(), labels=(), condition="Ready", **spec):
    allocatable = {"cpu": "4", "memory": "2Gi", "ephemeral-storage": "8Gi", "pods": "110", **dict(has)}
    status = {"allocatable": allocatable, "conditions": [{"type": condition, "status": "True"}]}
    meta = {"name": name, "labels": {HOST: name, **dict(labels)}}
    return msgspec.convert({"metadata": meta, "spec": spec, "status": status}, core_v1.Node)


def pod(on="", *, needs=(), container=(), **spec):
    resources = {"requests": dict(needs)}
    spec = {"nodeName": on, "containers": [{"name": "c", "resources": resources, **dict(container)}], **spec}
    meta = {"name": f"web-{on}", "namespace": "shop", "uid": f"uid-{on}", "labels": {"app": "web"}}
    meta["creationTimestamp"] = format_time(NOW - 60)
    return msgspec.convert({"metadata": meta, "spec": spec}, core_v1.Pod)


def claim(volume_name="pv", *, mode="ReadWriteOnce", storage_class="", **meta):
    meta |= {"name": "data", "namespace": "shop", "annotations": {BIND_COMPLETED: "yes"}}
    tree = {
        "metadata": meta,
        "spec": {"volumeName": volume_name, "accessModes": [mode], "storageClassName": storage_class},
        "status": {"phase": "Bound" if volume_name else "Pending"},
    }
    return msgspec.convert(tree, core_v1.PersistentVolumeClaim)


def volume(on="", **labels):
    term = {"matchExpressions": [{"key": HOST, "operator": "In", "values": [on]}]}
    spec = {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}} if on else {}
    return msgspec.convert(
        {"metadata": {"name": "pv", "labels": labels}, "spec": spec}, core_v1.PersistentVolume
    )


def affinity(kind, selector=WEB):
    terms = [{"topologyKey": HOST, "labelSelector": selector}]
    return {kind: {"requiredDuringSchedulingIgnoredDuringExecution": terms}}


def spread(key):
    return [{"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": WEB}]


def of_type(kind, objects):
    return [each for each in objects if isinstance(each, kind)]


def schedule(pending, objects):
    cache = SchedulerCache()
    for each in of_type(core_v1.Node, objects):
        cache.set_node(each)
    for each in of_type(core_v1.Pod, objects):
        cache.set_pod(each)
    storage = Storage(
        {key_of(each): each for each in of_type(core_v1.PersistentVolumeClaim, objects)},
        {each.metadata.name: each for each in of_type(core_v1.PersistentVolume, objects)},
    )
    return schedule_pod(pod_info(pending), replace(cache.snapshot(), storage=storage), Plugins())


def diagnose(pending, objects, *, message=None, cause="", event=("", "")):
    condition = core_v1.PodCondition(
        type="PodScheduled", status="False", reason="Unschedulable", message=message
    )
    reported = core_v1.PodCondition(type=CAUSE, status="True", reason=cause)
    status = core_v1.PodStatus(conditions=(condition, reported) if message else ())
    meta = meta_v1.ObjectMeta(annotations={CAUSE: event[1]})
    warning = core_v1.Event(metadata=meta, involved_object=core_v1.ObjectReference(), reason=event[0])
    cluster = ObservedCluster(
        nodes=ObjectCache(of_type(core_v1.Node, objects)),
        claims=ObjectCache(of_type(core_v1.PersistentVolumeClaim, objects)),
        volumes=ObjectCache(of_type(core_v1.PersistentVolume, objects)),
        warnings=lambda _uid: [warning] if event[0] else [],
        classes=ObjectCache(),
        now=NOW,
    )
    return scheduling_failure(msgspec.structs.replace(pending, status=status), cluster)


A = node("a")
B = node("b")
UNREPORTED = core_v1.Node(metadata=B.metadata)
LIMIT = {"resources": {"limits": {"memory": "1Mi"}}}
RESTART_ALL = {"restartPolicy": "Never", "restartPolicyRules": [{"action": "RestartAllContainers"}]}
APART = affinity("podAntiAffinity")
CASES = [
    ("NoNodeToRunOn", pod(), []),
    ("NodesCordoned", pod(), [node("a", unschedulable=True), node("b", taints=RESERVED)]),
    ("NodesCordoned", pod(nodeSelector={HOST: "b"}), [A, node("b", unschedulable=True)]),
    ("NodesCordoned", pod(affinity=APART), [A, pod("a"), node("b", unschedulable=True)]),
    ("NodesUnavailable", pod(), [node("a", taints=OFFLINE)]),
    ("NodesUnavailable", pod(needs=CAMERA), [A, node("b", has=CAMERA, taints=OFFLINE)]),
    ("NodesUnavailable", pod(needs={"memory": "4Gi"}), [A, node("b", has={"memory": "8Gi"}, taints=OFFLINE)]),
    ("NodesUnavailable", pod(), [UNREPORTED]),
    ("NodesUnavailable", pod(needs={"memory": "1Mi"}, nodeSelector={HOST: "b"}), [A, UNREPORTED]),
    ("NodesUnavailable", pod(needs=CAMERA), [UNREPORTED]),
    ("NodesUnavailable", pod(container=RESTART_ALL), [UNREPORTED]),
    ("NodesUnavailable", pod(container=PORT), [A, pod("a", container=PORT), UNREPORTED]),
    ("NodesCordoned", pod(), [node("a", unschedulable=True), UNREPORTED]),
    ("InsufficientCPU", pod(needs={"cpu": "3"}), [UNREPORTED, A, pod("a", needs={"cpu": "3"})]),
    ("VolumeNodeUnavailable", pod(volumes=DATA), [A, UNREPORTED, claim(), volume("b")]),
    ("UntoleratedTaint", pod(), [node("a", taints=RESERVED)]),
    ("NoMatchingNode", pod(nodeSelector={"room": "barn"}), [A, node("b", unschedulable=True)]),
    (
        "InsufficientCPU",
        pod(needs={"cpu": "3"}),
        [A, pod("a", needs={"cpu": "3"}), node("b", taints=OFFLINE)],
    ),
    ("InsufficientMemory", pod(needs={"memory": "2Gi"}), [A, pod("a", needs={"memory": "1Mi"})]),
    (
        "InsufficientStorage",
        pod(needs={"ephemeral-storage": "8Gi"}),
        [A, pod("a", needs={"ephemeral-storage": "1"})],
    ),
    ("RequestTooLarge", pod(needs={"memory": "64Gi"}), [A, B]),
    ("TooManyPods", pod(), [node("a", has={"pods": "1"}), pod("a")]),
    ("HostPortInUse", pod(container=PORT), [A, pod("a", container=PORT), node("b", taints=RESERVED)]),
    ("MemoryLimitsUnavailable", pod(container=LIMIT), [node("a", condition="MemoryCgroupMissing")]),
    ("AgentTooOld", pod(container=RESTART_ALL), [A]),
    ("PodAffinityUnsatisfied", pod(affinity=affinity("podAffinity", {"matchLabels": {"app": "db"}})), [A]),
    ("PodAntiAffinityConflict", pod(affinity=APART), [A, pod("a")]),
    ("PodAntiAffinityConflict", pod(), [A, pod("a", affinity=APART)]),
    ("TopologyLabelMissing", pod(topologySpreadConstraints=spread(ZONE)), [A]),
    (
        "TopologySpreadUnsatisfied",
        pod(topologySpreadConstraints=spread(HOST)),
        [A, pod("a"), node("b", taints=RESERVED)],
    ),
    ("DeviceMissing", pod(needs=CAMERA), [A, node("b", unschedulable=True)]),
    ("DeviceMissing", pod(needs=CAMERA, nodeSelector={HOST: "a"}), [A, node("b", has=CAMERA)]),
    ("DeviceInUse", pod(needs=CAMERA), [A, node("b", has=CAMERA), pod("b", needs=CAMERA)]),
    (
        "InsufficientCPU",
        pod(needs=CAMERA | {"cpu": "3"}),
        [A, node("b", has=CAMERA), pod("b", needs={"cpu": "3"})],
    ),
    ("DeviceClaimInvalid", pod(resourceClaims=[{"name": "stick", "resourceClaimName": "zigbee"}]), [A]),
    ("ClaimMissing", pod(volumes=DATA), [A]),
    ("ClaimDeleted", pod(volumes=DATA), [A, claim(deletionTimestamp=format_time(NOW)), volume("a")]),
    ("ClaimUnbound", pod(volumes=DATA), [A, claim("")]),
    (
        "ClaimInUse",
        pod(volumes=DATA),
        [A, B, claim(mode="ReadWriteOncePod"), volume("a"), pod("a", volumes=DATA)],
    ),
    ("VolumeMismatch", pod(volumes=DATA), [A, claim(""), volume()]),
    ("VolumeLost", pod(volumes=DATA), [A, claim()]),
    ("VolumeNodeRemoved", pod(volumes=DATA), [A, node("b", taints=OFFLINE), claim(), volume("c")]),
    ("VolumeNodeUnavailable", pod(volumes=DATA), [A, node("b", taints=OFFLINE), claim(), volume("b")]),
    ("VolumeNodeCordoned", pod(volumes=DATA), [A, node("b", unschedulable=True), claim(), volume("b")]),
    ("VolumeNodeConflict", pod(volumes=DATA, nodeSelector={HOST: "a"}), [A, B, claim(), volume("b")]),
    (
        "VolumeNodeConflict",
        pod(volumes=DATA),
        [node("a", labels={ZONE: "x"}), claim(), volume(**{ZONE: "y"})],
    ),
    (
        "InsufficientCPU",
        pod(volumes=DATA, needs={"cpu": "3"}),
        [A, B, claim(), volume("b"), pod("b", needs={"cpu": "3"})],
    ),
]


@pytest.mark.parametrize(("expected", "pending", "objects"), CASES, ids=[case[0] for case in CASES])
def test_scheduling_failure_is_traced_to_its_cause(expected, pending, objects):
    result = schedule(pending, objects)
    assert isinstance(result, Unschedulable)
    assert diagnose(pending, objects, message=str(result), cause=result.cause).reason == expected
    assert expected in CATALOG


def test_every_filter_of_the_scheduler_has_a_case():
    covered = {name for _, pending, objects in CASES for name in schedule(pending, objects).plugins}
    assert covered == {plugin.name for plugin in FILTERS}


def test_volumes_of_a_pod_on_different_nodes_get_the_command_that_joins_them():
    def diagnosis(second_node, provisioner=LOCAL_PATH):
        log = msgspec.structs.replace(
            claim("pv-log"), metadata=meta_v1.ObjectMeta(namespace="shop", name="log")
        )
        meta = meta_v1.ObjectMeta(name="pv-log", annotations={PROVISIONED_BY: provisioner})
        objects = [
            A,
            second_node,
            claim(),
            volume("a"),
            log,
            msgspec.structs.replace(volume("b"), metadata=meta),
        ]
        pending = pod(volumes=[*DATA, {"name": "w", "persistentVolumeClaim": {"claimName": "log"}}])
        return diagnose(pending, objects, message="0/2 nodes are available.")

    split = diagnosis(B)
    assert (split.reason, split.values["claim"], split.values["node"]) == ("VolumesSplit", "log", "a")
    assert split.message == 'The volume of the claim "log" is on node b, but another one is on node a.'
    # A move requires a local-path volume on a node that is online.
    assert diagnosis(node("b", taints=OFFLINE)).reason == "VolumeNodeUnavailable"
    assert diagnosis(B, provisioner="").reason == "VolumeNodeConflict"


def test_message_suggests_a_similar_label():
    failure = diagnose(
        pod(nodeSelector={"room": "bran"}),
        [node("a", labels={"room": "barn", "roof": "bran"})],
        message="0/1",
    )
    assert failure.message.endswith("did you mean room=barn?")


def test_message_names_the_missing_device_and_the_removed_node():
    refusal = "0/1 nodes are available."
    assert (
        diagnose(pod(needs=CAMERA), [A], message=refusal).message
        == "No node has the device edgekube.io/camera."
    )
    assert diagnose(pod(volumes=DATA), [A, claim(), volume("pi3")], message=refusal).message == (
        'The volume of the claim "data" is on node pi3, which is not in the cluster.'
    )


@pytest.mark.parametrize(
    ("expected", "pending", "event"),
    [
        (None, pod(), ("", "")),
        (None, pod(volumes=DATA), ("", "")),
        ("SchedulingGated", pod(schedulingGates=[{"name": "example.com/quota"}]), ("", "")),
        ("SchedulerMissing", pod(schedulerName="volcano"), ("", "")),
        ("DeviceClaimInvalid", pod(), ("FailedResourceClaimCreation", "")),
        ("AccessModeUnsupported", pod(volumes=DATA), ("ProvisioningFailed", "AccessModeUnsupported")),
        ("StorageClassMissing", pod(volumes=DATA), ("ProvisioningFailed", "")),
    ],
)
def test_pod_that_the_scheduler_has_not_refused_is_reported_only_with_a_cause(expected, pending, event):
    storage_class = "fast" if expected == "StorageClassMissing" else ""
    failure = diagnose(pending, [A, claim("", storage_class=storage_class)], event=event)
    assert (failure and failure.reason) == expected
