"""Tests PersistentVolume binding and reclaiming.

Tables cover the pure plans. The remaining tests follow a claim's lifecycle with the real API server and
scheduler.
"""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.errors import Invalid, NotFound
from edgekube.api.helpers.persistent_volumes import (
    BIND_COMPLETED,
    PROVISIONED_BY,
    SELECTED_NODE,
    find_matching_volume,
    is_being_reclaimed,
)
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.server.checks.states import check_claim
from edgekube.server.controllers.volumes.local_path_provisioner import (
    needs_finalizer,
    settings_refusal,
    unsupported_reason,
)
from edgekube.server.controllers.volumes.plan import plan_claim, plan_volume

SIZE = core_v1.VolumeResourceRequirements(requests={"storage": "1Gi"})


def claim(name="data", *, kind="fast", bound_to="", complete=None, **annotations):
    annotations = {key.replace("_", "/"): value for key, value in annotations.items()}
    if bound_to and complete is not False:
        annotations[BIND_COMPLETED] = "yes"
    return core_v1.PersistentVolumeClaim(
        metadata=meta_v1.ObjectMeta(
            name=name, namespace="default", uid=f"uid-{name}", annotations=annotations
        ),
        spec=core_v1.PersistentVolumeClaimSpec(
            storage_class_name=kind, access_modes=("ReadWriteOnce",), resources=SIZE, volume_name=bound_to
        ),
    )


def volume(name="v", *, size="1Gi", kind="fast", owner="", uid="", policy="Retain", **annotations):
    ref = core_v1.ObjectReference(namespace="default", name=owner, uid=uid) if owner else None
    return core_v1.PersistentVolume(
        metadata=meta_v1.ObjectMeta(
            name=name, annotations={k.replace("_", "/"): v for k, v in annotations.items()}
        ),
        spec=core_v1.PersistentVolumeSpec(
            capacity={"storage": size},
            access_modes=("ReadWriteOnce",),
            storage_class_name=kind,
            claim_ref=ref,
            persistent_volume_reclaim_policy=policy,
        ),
        status=core_v1.PersistentVolumeStatus(phase="Available"),
    )


def classes(mode="Immediate", provisioner="kubernetes.io/no-provisioner"):
    meta = meta_v1.ObjectMeta(name="fast")
    return {"fast": storage_v1.StorageClass(metadata=meta, provisioner=provisioner, volume_binding_mode=mode)}


NONE = "kubernetes.io/no-provisioner"


@pytest.mark.parametrize(
    ("pvc", "volumes", "kinds", "bound", "reason"),
    [
        (claim(), [volume("a", size="3Gi"), volume("b", size="2Gi")], classes(), "b", None),
        (claim(), [volume(size="1Mi")], classes(), None, "FailedBinding"),
        (claim(), [volume(kind="slow")], classes(), None, "FailedBinding"),
        (claim(), [volume(owner="other", uid="x")], classes(), None, "FailedBinding"),
        (claim(), [volume("a"), volume("kept", size="9Gi", owner="data")], classes(), "kept", None),
        (claim(), [volume()], classes("WaitForFirstConsumer"), None, "WaitForFirstConsumer"),
        (claim(), [volume(owner="data", uid="uid-data")], classes("WaitForFirstConsumer"), "v", None),
        (claim(), [], classes(provisioner="x.example.com"), None, "ExternalProvisioning"),
        (claim(), [], {}, None, "ProvisioningFailed"),
        (claim(kind=""), [], {}, None, "FailedBinding"),
        (claim(kind=""), [volume(kind="")], {}, "v", None),
        (claim(bound_to="v", complete=False), [volume()], classes(), "v", None),
        (claim(bound_to="v", complete=False), [volume(owner="other", uid="x")], classes(), None, None),
        (claim(bound_to="v"), [], classes(), None, "ClaimLost"),
        (claim(bound_to="v"), [volume(owner="other", uid="x")], classes(), None, "ClaimMisbound"),
        (claim(bound_to="v"), [volume(owner="data", uid="uid-data")], classes(), "v", None),
    ],
)
def test_pvc_binds_to_the_best_matching_volume_or_gets_an_event_that_explains_why_it_cannot(
    pvc, volumes, kinds, bound, reason
):
    decided = plan_claim(pvc, {v.metadata.name: v for v in volumes}, kinds)
    assert (decided.bind and decided.bind.metadata.name) == bound
    assert (decided.event and decided.event.reason) == reason


PROVISIONED = {PROVISIONED_BY.replace("/", "_"): "edgekube.io/local-path"}
EXTERNAL = {PROVISIONED_BY.replace("/", "_"): "driver.longhorn.io"}


@pytest.mark.parametrize(
    ("found", "owner", "phase", "delete"),
    [
        (volume(), None, "Available", False),
        (volume(owner="data"), None, "Available", False),
        (volume(owner="data", uid="u"), claim(bound_to="v"), "Bound", False),
        (volume(owner="data", uid="u"), None, "Released", False),
        (volume(owner="data", uid="u", policy="Delete", **PROVISIONED), None, "Released", True),
        (volume(owner="data", uid="u", policy="Delete", **EXTERNAL), None, "Released", False),
        (volume(owner="data", uid="u", policy="Delete"), None, "Released", False),
        (volume(owner="data", uid="u", policy="Recycle"), None, "Failed", False),
        (volume(owner="data", uid="u"), claim(), "Available", False),
        (
            volume(owner="data", uid="u", policy="Delete", **PROVISIONED),
            claim(bound_to="another"),
            "Released",
            True,
        ),
    ],
)
def test_persistent_volume_phase_and_deletion_depend_on_its_claim_and_reclaim_policy(
    found, owner, phase, delete
):
    decided = plan_volume(found, owner)
    assert (decided.phase, decided.delete) == (phase, delete)


def consumer_pod(name="user", claim_name="data"):
    source = core_v1.PersistentVolumeClaimVolumeSource(claim_name=claim_name)
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name=name, namespace="default"),
        spec=core_v1.PodSpec(
            containers=(core_v1.Container(name="c", image="i"),),
            volumes=(core_v1.Volume(name="d", persistent_volume_claim=source),),
        ),
    )


async def make_class(control_plane, mode="WaitForFirstConsumer"):
    meta = meta_v1.ObjectMeta(name="lp")
    found = storage_v1.StorageClass(
        metadata=meta,
        provisioner="edgekube.io/local-path",
        volume_binding_mode=mode,
        reclaim_policy="Delete",
        parameters={"path": "/data"},
    )
    await control_plane.client.create(storage.STORAGE_CLASSES, found)


async def test_local_path_volume_is_provisioned_for_its_first_consumer_and_finally_deleted(control_plane):
    await control_plane.node("n1")
    await make_class(control_plane)
    new_claim = claim(kind="lp")
    meta = meta_v1.ObjectMeta(name="data", namespace="default")
    await control_plane.client.create(
        core.PERSISTENT_VOLUME_CLAIMS, msgspec.structs.replace(new_claim, metadata=meta)
    )
    await control_plane.quiet()
    assert (
        await control_plane.client.get(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"))
    ).status.phase == "Pending"
    await control_plane.client.create(core.PODS, consumer_pod())

    async def running():
        pod = await control_plane.client.get(core.PODS, Key("default", "user"))
        return pod if pod.status.phase == "Running" else None

    pod = await control_plane.eventually(running)
    assert pod.spec.node_name == "n1"
    bound_claim = await control_plane.client.get(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"))
    assert (bound_claim.status.phase, bound_claim.status.capacity) == ("Bound", {"storage": "1Gi"})
    assert bound_claim.metadata.annotations[SELECTED_NODE] == "n1"
    created = await control_plane.client.get(core.PERSISTENT_VOLUMES, Key("", bound_claim.spec.volume_name))
    assert created.spec.local.path == f"/data/{created.metadata.name}_default_data"
    assert created.status.phase == "Bound"
    # A deleted claim remains as long as a pod uses it.
    await control_plane.client.delete(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"))
    await control_plane.quiet()
    assert (
        await control_plane.client.get(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"))
    ).metadata.deletion_timestamp
    await control_plane.client.delete(core.PODS, Key("default", "user"))

    async def released():
        found = await control_plane.client.get(core.PERSISTENT_VOLUMES, Key("", created.metadata.name))
        return found if found.metadata.deletion_timestamp else None

    terminating = await control_plane.eventually(released)
    assert "edgekube.io/local-path" in terminating.metadata.finalizers
    # The PersistentVolume does not wait for a node that was removed.
    await control_plane.client.delete(core.NODES, Key("", "n1"))

    async def gone():
        try:
            await control_plane.client.get(core.PERSISTENT_VOLUMES, Key("", created.metadata.name))
        except NotFound:
            return True
        return False

    await control_plane.eventually(gone)
    # The node deletes the data if it joins again.
    (remaining,) = await control_plane.list(LOCAL_VOLUMES)
    assert [(each.node, each.role) for each in remaining.spec.placements] == [("n1", "Deleted")]


async def test_storage_class_for_the_provisioner_of_k3s_is_served(control_plane):
    await control_plane.node("n1")
    for name, mode in (("data", "WaitForFirstConsumer"), ("early", "Immediate")):
        found = storage_v1.StorageClass(
            metadata=meta_v1.ObjectMeta(name=name),
            provisioner="rancher.io/local-path",
            volume_binding_mode=mode,
            parameters={"nodePath": "/ssd", "pathPattern": "{{ .PVC.Name }}"},
        )
        await control_plane.client.create(storage.STORAGE_CLASSES, found)
        meta = meta_v1.ObjectMeta(name=name, namespace="default")
        await control_plane.client.create(
            core.PERSISTENT_VOLUME_CLAIMS, msgspec.structs.replace(claim(kind=name), metadata=meta)
        )
    await control_plane.client.create(core.PODS, consumer_pod())
    (created,) = await control_plane.eventually(lambda: control_plane.list(core.PERSISTENT_VOLUMES))
    assert created.spec.local.path == f"/ssd/{created.metadata.name}_default_data"

    async def has_warnings():
        events = await control_plane.list(core.EVENTS, namespace="default")
        messages = " ".join(each.message for each in events if each.type == "Warning")
        return "no effect: pathPattern" in messages and '"early" needs volumeBindingMode' in messages

    await control_plane.eventually(has_warnings)


async def test_persistent_volume_claim_is_expanded_while_a_pod_uses_it(control_plane):
    await control_plane.node("n1")
    key = Key("default", "data")
    new_claim = claim(kind="local-path")
    meta = meta_v1.ObjectMeta(name="data", namespace="default")
    await control_plane.client.create(
        core.PERSISTENT_VOLUME_CLAIMS, msgspec.structs.replace(new_claim, metadata=meta)
    )
    await control_plane.client.create(core.PODS, consumer_pod())

    async def has(size):
        found = await control_plane.client.get(core.PERSISTENT_VOLUME_CLAIMS, key)
        return found if found.status.capacity == {"storage": size} else None

    await control_plane.eventually(lambda: has("1Gi"))
    more = {"spec": {"resources": {"requests": {"storage": "3Gi"}}}}
    await control_plane.client.patch(core.PERSISTENT_VOLUME_CLAIMS, key, more)
    bound_claim = await control_plane.eventually(lambda: has("3Gi"))
    created = await control_plane.client.get(core.PERSISTENT_VOLUMES, Key("", bound_claim.spec.volume_name))
    assert created.spec.capacity == {"storage": "3Gi"}
    assert bound_claim.status.conditions == ()

    async def has_resize_event():
        return "VolumeResizeSuccessful" in {event.reason for event in await control_plane.list(core.EVENTS)}

    await control_plane.eventually(has_resize_event)


async def test_claim_of_a_static_volume_grows_when_the_owner_has_enlarged_the_volume(control_plane):
    client = control_plane.client
    key = Key("default", "data")
    manual = {"provisioner": "kubernetes.io/no-provisioner", "allowVolumeExpansion": True}
    await client.post(STORAGE_CLASSES, Key("", ""), "", {"metadata": {"name": "manual"}, **manual})
    common = {"storageClassName": "manual", "accessModes": ["ReadWriteOnce"]}
    term = {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}
    spec = common | {
        "capacity": {"storage": "1Gi"},
        "local": {"path": "/mnt/disk"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    await client.post(core.PERSISTENT_VOLUMES, Key("", ""), "", {"metadata": {"name": "disk"}, "spec": spec})
    body = {"metadata": {"name": "data"}, "spec": common | {"resources": {"requests": {"storage": "1Gi"}}}}
    await client.post(core.PERSISTENT_VOLUME_CLAIMS, Key("default", ""), "", body)

    async def has(size):
        return (await client.get(core.PERSISTENT_VOLUME_CLAIMS, key)).status.capacity == {"storage": size}

    async def warnings():
        return [each.message for each in await control_plane.list(core.EVENTS) if each.type == "Warning"]

    async def problems():
        volumes = {Key("", "disk"): await client.get(core.PERSISTENT_VOLUMES, Key("", "disk"))}
        found = check_claim(await client.get(core.PERSISTENT_VOLUME_CLAIMS, key), Mock(of=lambda _: volumes))
        return [each.message for each in found]

    await control_plane.eventually(lambda: has("1Gi"))
    await client.patch(
        core.PERSISTENT_VOLUME_CLAIMS, key, {"spec": {"resources": {"requests": {"storage": "2Gi"}}}}
    )
    (warning,) = await control_plane.eventually(warnings)
    assert "spec.capacity.storage" in warning
    assert await problems() == [warning]
    await client.patch(core.PERSISTENT_VOLUMES, Key("", "disk"), {"spec": {"capacity": {"storage": "3Gi"}}})
    await control_plane.eventually(lambda: has("3Gi"))
    assert not await problems()


async def test_manually_created_volume_is_bound_and_retained_after_its_claim_is_deleted(control_plane):
    await control_plane.node("n1")
    by_hand = volume("disk", kind="")
    meta = meta_v1.ObjectMeta(name="disk")
    source = core_v1.HostPathVolumeSource(path="/mnt/disk")
    await control_plane.client.create(
        core.PERSISTENT_VOLUMES,
        msgspec.structs.replace(
            by_hand, metadata=meta, spec=msgspec.structs.replace(by_hand.spec, host_path=source)
        ),
    )
    new_claim = msgspec.structs.replace(
        claim(kind=""), metadata=meta_v1.ObjectMeta(name="data", namespace="default")
    )
    await control_plane.client.create(core.PERSISTENT_VOLUME_CLAIMS, new_claim)

    async def phase(expected):
        found = await control_plane.client.get(core.PERSISTENT_VOLUMES, Key("", "disk"))
        return found if found.status.phase == expected else None

    await control_plane.eventually(lambda: phase("Bound"))
    await control_plane.client.delete(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"))
    retained = await control_plane.eventually(lambda: phase("Released"))
    assert not retained.metadata.deletion_timestamp


async def test_pvc_without_a_storage_class_gets_the_default_storage_class(control_plane):
    new_claim = msgspec.structs.replace(
        claim(), metadata=meta_v1.ObjectMeta(name="data", namespace="default")
    )
    spec = msgspec.structs.replace(new_claim.spec, storage_class_name=None)
    created = await control_plane.client.create(
        core.PERSISTENT_VOLUME_CLAIMS, msgspec.structs.replace(new_claim, spec=spec)
    )
    assert created.spec.storage_class_name == "local-path"
    assert created.metadata.finalizers == ("kubernetes.io/pvc-protection",)


@pytest.mark.attack("user", "bypasses storage restrictions with claim annotations")
async def test_persistent_volume_claim_cannot_choose_its_provisioner_with_an_annotation(control_plane):
    await control_plane.node("n1")
    nas = storage_v1.StorageClass(
        metadata=meta_v1.ObjectMeta(name="nas"), provisioner="kubernetes.io/no-provisioner"
    )
    await control_plane.client.create(storage.STORAGE_CLASSES, nas)
    await control_plane.quiet()
    annotations = {SELECTED_NODE: "n1", "volume.kubernetes.io/storage-provisioner": "edgekube.io/local-path"}
    await control_plane.client.create(core.PERSISTENT_VOLUME_CLAIMS, claim(kind="nas", **annotations))
    await control_plane.quiet()
    assert not await control_plane.list(core.PERSISTENT_VOLUMES)


@pytest.mark.attack("user", "bypasses storage restrictions with claim annotations")
async def test_pvc_cannot_bypass_a_storage_class_quota_by_prebinding_or_by_an_annotation(api_client):
    for complete in (False, True):
        assert (
            plan_claim(claim(kind="cheap", bound_to="v", complete=complete), {"v": volume()}, {}).bind is None
        )
    await api_client.create(core.PERSISTENT_VOLUME_CLAIMS, claim())
    patch = {"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "cheap"}}}
    with pytest.raises(Invalid, match="immutable"):
        await api_client.patch(core.PERSISTENT_VOLUME_CLAIMS, Key("default", "data"), patch)


async def test_claim_without_a_class_gets_a_default_class_that_is_created_later(control_plane):
    client = control_plane.client
    for found in (await client.list(storage.STORAGE_CLASSES)).items:
        await client.delete(storage.STORAGE_CLASSES, Key("", found.metadata.name))
    await client.create(core.PERSISTENT_VOLUME_CLAIMS, claim("none", kind=""))
    await client.create(core.PERSISTENT_VOLUME_CLAIMS, claim("unset", kind=None))
    annotations = {"storageclass.kubernetes.io/is-default-class": "true"}
    meta = meta_v1.ObjectMeta(name="longhorn", annotations=annotations)
    await client.create(storage.STORAGE_CLASSES, storage_v1.StorageClass(metadata=meta, provisioner="a.io/b"))

    async def has_class():
        claims = await control_plane.list(core.PERSISTENT_VOLUME_CLAIMS)
        return [each.spec.storage_class_name for each in claims] == ["", "longhorn"]

    await control_plane.eventually(has_class)


@pytest.mark.parametrize("controller_settings", [{"local_storage": False}])
async def test_disabled_local_path_provisioner_removes_its_finalizer(control_plane):
    plain = volume()
    meta = meta_v1.ObjectMeta(name="v", finalizers=("edgekube.io/local-path",))
    spec = msgspec.structs.replace(plain.spec, host_path=core_v1.HostPathVolumeSource(path="/data"))
    await control_plane.client.create(
        core.PERSISTENT_VOLUMES, core_v1.PersistentVolume(metadata=meta, spec=spec)
    )

    async def is_released():
        (found,) = await control_plane.list(core.PERSISTENT_VOLUMES)
        return found.metadata.finalizers == ("kubernetes.io/pv-protection",)

    await control_plane.eventually(is_released)


async def test_local_path_provisioner_restores_the_finalizer_of_its_own_volumes(control_plane):
    for name, provisioner in (("other", "rancher.io/local-path"), ("own", "edgekube.io/local-path")):
        meta = meta_v1.ObjectMeta(name=name, annotations={PROVISIONED_BY: provisioner})
        spec = msgspec.structs.replace(volume().spec, host_path=core_v1.HostPathVolumeSource(path="/data"))
        await control_plane.client.create(
            core.PERSISTENT_VOLUMES, core_v1.PersistentVolume(metadata=meta, spec=spec)
        )

    async def is_restored():
        volumes = await control_plane.list(core.PERSISTENT_VOLUMES)
        names = [v.metadata.name for v in volumes if "edgekube.io/local-path" in v.metadata.finalizers]
        return names == ["own"]

    await control_plane.eventually(is_restored)


@pytest.mark.parametrize(("policy", "is_data_deleted"), [("Delete", True), ("Retain", False)])
def test_deleting_a_local_path_volume_deletes_its_data_unless_it_is_retained(policy, is_data_deleted):
    meta = meta_v1.ObjectMeta(
        name="v", finalizers=("edgekube.io/local-path",), deletion_timestamp="2026-01-01T00:00:00Z"
    )
    deleted = msgspec.structs.replace(volume(policy=policy), metadata=meta)
    node = core_v1.Node(metadata=meta_v1.ObjectMeta(name="n1"))
    assert is_being_reclaimed(deleted) is is_data_deleted
    assert needs_finalizer(deleted, [node]) is is_data_deleted
    assert not needs_finalizer(deleted, [])


def test_deleted_volume_keeps_its_data_and_finalizer_while_it_is_bound():
    meta = meta_v1.ObjectMeta(
        name="v", finalizers=("edgekube.io/local-path",), deletion_timestamp="2026-01-01T00:00:00Z"
    )
    status = core_v1.PersistentVolumeStatus(phase="Bound")
    deleted = msgspec.structs.replace(volume(policy="Delete"), metadata=meta, status=status)
    assert not is_being_reclaimed(deleted)
    assert needs_finalizer(deleted, [])


def claim_with(field, value):
    tree = msgspec.to_builtins(claim())
    tree["spec"][field] = value
    return msgspec.convert(tree, core_v1.PersistentVolumeClaim)


CLONE = {"kind": "PersistentVolumeClaim", "name": "original"}


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("dataSource", CLONE),
        ("dataSourceRef", CLONE),
        ("selector", {"matchLabels": {"disk": "old"}}),
        ("volumeAttributesClassName", "gold"),
    ],
)
def test_claim_field_that_would_be_ignored_is_refused(field, value):
    assert not unsupported_reason(claim())
    assert find_matching_volume(claim(), [volume()])
    assert f"spec.{field} " in unsupported_reason(claim_with(field, value))
    assert not find_matching_volume(claim_with(field, value), [volume()])


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("resources", {"requests": {"storage": "2Gi"}}, "requested PV is too small"),
        ("volumeMode", "Block", "incompatible volumeMode"),
        ("accessModes", ["ReadWriteMany"], "incompatible accessMode"),
    ],
)
def test_claim_is_not_bound_to_a_named_volume_that_does_not_satisfy_it(field, value, reason):
    def plan(unbound):
        named = msgspec.structs.replace(unbound, spec=msgspec.structs.replace(unbound.spec, volume_name="v"))
        return plan_claim(named, {"v": volume()}, classes())

    assert plan(claim()).bind
    refused = plan(claim_with(field, value))
    assert refused.bind is None
    assert refused.event.message == f'Cannot bind to requested volume "v": {reason}'


def test_data_source_needs_a_provisioner_and_binds_to_the_volume_that_it_creates():
    clone = claim_with("dataSource", CLONE)
    assert "spec.dataSource" in plan_claim(clone, {"v": volume()}, classes()).event.message
    external = classes(provisioner="x.example.com")
    assert plan_claim(clone, {"v": volume()}, external).provisioner == "x.example.com"
    assert plan_claim(clone, {"v": volume(owner="data")}, external).bind


@pytest.mark.parametrize(
    ("name", "value"),
    [("copies", "0"), ("copies", "6"), ("copies", "two"), ("copyInterval", "9s"), ("copyInterval", "5")],
)
def test_invalid_copy_parameter_is_refused(name, value):
    def refusal(**parameters):
        return settings_refusal(msgspec.structs.replace(classes()["fast"], parameters=parameters))

    assert refusal() == refusal(copies="2", copyInterval="10s") == ""
    assert f"parameters.{name}" in refusal(**{name: value})


async def test_refused_claim_is_provisioned_when_its_storage_class_is_corrected(control_plane):
    client = control_plane.client
    await control_plane.node("n1")
    await make_class(control_plane)
    await client.patch(storage.STORAGE_CLASSES, Key("", "lp"), {"mountOptions": ["noexec"]})
    await control_plane.quiet()
    await client.create(core.PERSISTENT_VOLUME_CLAIMS, claim(kind="lp", **{SELECTED_NODE: "n1"}))

    async def is_refused():
        return any("mountOptions" in each.message for each in await control_plane.list(core.EVENTS))

    await control_plane.eventually(is_refused)
    assert not await control_plane.list(core.PERSISTENT_VOLUMES)
    await client.patch(storage.STORAGE_CLASSES, Key("", "lp"), {"mountOptions": None})
    (created,) = await control_plane.eventually(lambda: control_plane.list(LOCAL_VOLUMES))
    assert created.spec.source.type == "Empty"


async def test_only_a_local_path_volume_can_change_its_path(api_client):
    for each in (volume("own", **PROVISIONED), volume("other", **EXTERNAL)):
        spec = msgspec.structs.replace(each.spec, host_path=core_v1.HostPathVolumeSource(path="/old"))
        await api_client.create(core.PERSISTENT_VOLUMES, msgspec.structs.replace(each, spec=spec))
    patch = {"spec": {"hostPath": {"path": "/new"}}}
    await api_client.patch(core.PERSISTENT_VOLUMES, Key("", "own"), patch)
    with pytest.raises(Invalid, match="immutable"):
        await api_client.patch(core.PERSISTENT_VOLUMES, Key("", "other"), patch)
