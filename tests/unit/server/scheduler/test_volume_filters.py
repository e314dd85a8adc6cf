"""Tests for how PersistentVolumeClaims restrict a pod's nodes, and for choosing the volumes to bind."""

import msgspec
import pytest

from edgekube.api.helpers.persistent_volumes import BIND_COMPLETED, SELECTED_NODE
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.schedule_pod import ScheduleResult, Unschedulable, schedule_pod
from edgekube.server.scheduler.volume_filters import are_claims_bound, bindings_for_node


def claim(
    name="data", *, size="1Gi", bound_to="", kind="local", modes=("ReadWriteOnce",), annotations=None, **meta
):
    bind_annotations = {BIND_COMPLETED: "yes"} if bound_to else {}
    return core_v1.PersistentVolumeClaim(
        metadata=meta_v1.ObjectMeta(
            name=name,
            namespace="default",
            uid=f"uid-{name}",
            annotations=bind_annotations | (annotations or {}),
            **meta,
        ),
        spec=core_v1.PersistentVolumeClaimSpec(
            storage_class_name=kind,
            access_modes=modes,
            volume_name=bound_to,
            resources=core_v1.VolumeResourceRequirements(requests={"storage": size}),
        ),
        status=core_v1.PersistentVolumeClaimStatus(phase="Bound" if bound_to else "Pending"),
    )


def volume(name, node="n1", *, size="1Gi", kind="local", phase="Available", labels=None):
    requirement = core_v1.NodeSelectorRequirement(key="kubernetes.io/hostname", operator="In", values=(node,))
    selector = core_v1.NodeSelector(
        node_selector_terms=(core_v1.NodeSelectorTerm(match_expressions=(requirement,)),)
    )
    return core_v1.PersistentVolume(
        metadata=meta_v1.ObjectMeta(name=name, labels=labels or {}),
        spec=core_v1.PersistentVolumeSpec(
            storage_class_name=kind,
            access_modes=("ReadWriteOnce",),
            capacity={"storage": size},
            node_affinity=core_v1.VolumeNodeAffinity(required=selector),
        ),
        status=core_v1.PersistentVolumeStatus(phase=phase),
    )


def classes(mode="WaitForFirstConsumer", provisioner="kubernetes.io/no-provisioner", zone=""):
    topologies = ()
    if zone:
        requirement = core_v1.TopologySelectorLabelRequirement(key="zone", values=(zone,))
        topologies = (core_v1.TopologySelectorTerm(match_label_expressions=(requirement,)),)
    return {
        "local": storage_v1.StorageClass(
            metadata=meta_v1.ObjectMeta(name="local"),
            provisioner=provisioner,
            volume_binding_mode=mode,
            allowed_topologies=topologies,
        )
    }


def pod_with_claims(make, *names):
    volumes = tuple(
        core_v1.Volume(
            name=name,
            persistent_volume_claim=core_v1.PersistentVolumeClaimVolumeSource(claim_name=name),
        )
        for name in names or ("data",)
    )
    return make.info(volumes=volumes)


def build_cache(make, *, claims=(), volumes=(), storage_classes=None, pods=(), nodes=("n1", "n2")):
    cache = make.cache(*(make.node(name) for name in nodes), pods=pods)
    for item in claims:
        cache.claims[item.metadata.namespace, item.metadata.name] = item
    cache.volumes.update({item.metadata.name: item for item in volumes})
    cache.classes.update(classes() if storage_classes is None else storage_classes)
    return cache


def test_pod_is_scheduled_to_node_of_its_bound_volume(make):
    cache = build_cache(make, claims=[claim(bound_to="v")], volumes=[volume("v", "n2")])
    assert schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins()).node == "n2"
    assert are_claims_bound(pod_with_claims(make), cache.storage)


@pytest.mark.parametrize(
    ("claims", "volumes", "storage_classes", "reason"),
    [
        ([], [], None, 'persistentvolumeclaim "data" not found'),
        (
            [claim(deletion_timestamp="2026-01-01T00:00:00Z")],
            [],
            None,
            'persistentvolumeclaim "data" is being deleted',
        ),
        ([claim()], [], classes("Immediate"), "pod has unbound immediate PersistentVolumeClaims"),
        ([claim(kind="")], [], None, "pod has unbound immediate PersistentVolumeClaims"),
        (
            [claim(bound_to="v")],
            [volume("v", "n9")],
            None,
            "2 node(s) didn't match PersistentVolume's node affinity",
        ),
        (
            [claim(bound_to="v")],
            [],
            None,
            "2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
        ),
        ([claim()], [], None, "2 node(s) didn't find available persistent volumes to bind"),
        (
            [claim(size="2Gi")],
            [volume("v")],
            None,
            "2 node(s) didn't find available persistent volumes to bind",
        ),
        (
            [claim()],
            [volume("v", phase="Released")],
            None,
            "2 node(s) didn't find available persistent volumes to bind",
        ),
        (
            [claim()],
            [volume("v", kind="other")],
            None,
            "2 node(s) didn't find available persistent volumes to bind",
        ),
        (
            [claim()],
            [],
            classes(provisioner="x", zone="far"),
            "2 node(s) didn't find available persistent volumes to bind",
        ),
    ],
)
def test_unusable_pvc_makes_a_pod_unschedulable_with_the_same_message_as_kube_scheduler(
    make, claims, volumes, storage_classes, reason
):
    cache = build_cache(make, claims=claims, volumes=volumes, storage_classes=storage_classes)
    found = schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins())
    assert isinstance(found, Unschedulable)
    assert found.message == f"0/2 nodes are available: {reason}."
    assert found.preemption == "0/2 nodes are available: 2 Preemption is not helpful for scheduling."


def test_scheduler_never_binds_two_pvcs_to_the_same_persistent_volume(make):
    claims = [claim("a"), claim("b", size="2Gi")]
    fits = build_cache(
        make,
        claims=claims,
        volumes=[volume("small"), volume("large", size="3Gi"), volume("far", "n2", size="9Gi")],
    )
    pod = pod_with_claims(make, "a", "b")
    assert schedule_pod(pod, fits.snapshot(), Plugins()).node == "n1"
    found = bindings_for_node(pod, fits.node("n1"), fits.storage)
    assert [(v.metadata.name, c.metadata.name) for v, c in found.volumes] == [("small", "a"), ("large", "b")]
    assert isinstance(
        schedule_pod(
            pod, build_cache(make, claims=claims, volumes=[volume("large", size="3Gi")]).snapshot(), Plugins()
        ),
        Unschedulable,
    )


def test_scheduler_requests_provisioning_for_an_unbound_pvc_and_honors_its_selected_node(make):
    storage_classes = classes(provisioner="edgekube.io/local-path")
    cache = build_cache(make, claims=[claim()], storage_classes=storage_classes)
    found = bindings_for_node(pod_with_claims(make), cache.node("n1"), cache.storage)
    assert (found.volumes, [c.metadata.name for c in found.provision]) == ((), ["data"])
    cache = build_cache(
        make, claims=[claim(annotations={SELECTED_NODE: "n2"})], storage_classes=storage_classes
    )
    assert schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins()).node == "n2"


def test_scheduler_prefers_a_volume_reserved_for_a_pvc_over_a_smaller_volume(make):
    reserved = volume("kept", size="5Gi")
    reserved = msgspec.structs.replace(
        reserved,
        spec=msgspec.structs.replace(
            reserved.spec, claim_ref=core_v1.ObjectReference(namespace="default", name="data")
        ),
    )
    cache = build_cache(make, claims=[claim()], volumes=[volume("small"), reserved])
    assert (
        bindings_for_node(pod_with_claims(make), cache.node("n1"), cache.storage).volumes[0][0].metadata.name
        == "kept"
    )


def test_read_write_once_pod_claim_in_use_blocks_second_pod(make):
    held = claim(bound_to="v", modes=("ReadWriteOncePod",))
    first = make.pod("first", node_name="n1", volumes=pod_with_claims(make).pod.spec.volumes)
    cache = build_cache(make, claims=[held], volumes=[volume("v")], pods=[first], nodes=("n1",))
    found = schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins())
    assert "ReadWriteOncePod access mode" in found.message
    assert found.candidates
    cache.remove_pod(first.metadata.uid)
    assert schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins()) == ScheduleResult("n1", 1)


@pytest.mark.parametrize(
    ("mode", "is_shared", "fits"),
    [("ReadWriteOncePod", True, False), ("ReadWriteMany", True, True), ("ReadWriteOncePod", False, True)],
    ids=["exclusive network volume", "shared network volume", "local volume after a failover"],
)
def test_read_write_once_pod_claim_is_exclusive_across_nodes(make, mode, is_shared, fits):
    data = volume("v", "n2")
    if is_shared:
        data = msgspec.structs.replace(data, spec=core_v1.PersistentVolumeSpec())
    first = make.pod("first", node_name="n1", volumes=pod_with_claims(make).pod.spec.volumes)
    claims = [claim(bound_to="v", modes=(mode,))]
    cache = build_cache(make, claims=claims, volumes=[data], pods=[first], nodes=("n1", "n2"))
    found = schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins())
    assert isinstance(found, ScheduleResult) is fits
    assert fits or "2 node has pod using PersistentVolumeClaim" in found.message


def test_volume_zone_label_restricts_pod_to_nodes_in_that_zone(make):
    zoned = msgspec.structs.replace(
        volume("v"),
        spec=core_v1.PersistentVolumeSpec(),
        metadata=meta_v1.ObjectMeta(name="v", labels={"topology.kubernetes.io/zone": "attic"}),
    )
    cache = build_cache(make, claims=[claim(bound_to="v")], volumes=[zoned], nodes=())
    cache.set_node(make.node("cellar", labels={"topology.kubernetes.io/zone": "cellar"}))
    assert (
        "1 node(s) had no available volume zone"
        in schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins()).message
    )
    cache.set_node(make.node("attic", labels={"topology.kubernetes.io/zone": "attic"}))
    assert schedule_pod(pod_with_claims(make), cache.snapshot(), Plugins()).node == "attic"
