"""Tests what the LocalVolume controller reads from its caches, and the order of its writes."""

import base64
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import SECRET_FIELDS
from edgekube.api.edge.local_volumes import LocalVolumeStatus, VolumeUser
from edgekube.api.errors import StatusError
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, SECRETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.volumes.local_volumes import controller
from tests.support.controllers.local_volumes import (
    CLAIM,
    WRITTEN_OFF,
    node,
    persistent_volume,
    pod,
    storage_class,
    volume,
)
from tests.support.controllers.offline_context import offline_context, record_writes

KEY = Key("", "pvc-1")
OBJECTS = {
    LOCAL_VOLUMES: [volume()],
    PERSISTENT_VOLUMES: [persistent_volume()],
    PERSISTENT_VOLUME_CLAIMS: [CLAIM],
    NODES: [node("a"), node("b")],
    PODS: [pod()],
}


@pytest.fixture(autouse=True)
def writer(monkeypatch):
    return record_writes(monkeypatch, controller)


@pytest.fixture
def plan(monkeypatch):
    monkeypatch.setattr(controller, "plan", Mock(wraps=controller.plan))
    return controller.plan


def renamed(obj, name, **spec):
    return replace(obj, metadata=replace(obj.metadata, name=name, uid=name), spec=replace(obj.spec, **spec))


@pytest.mark.parametrize("resource", OBJECTS, ids=lambda resource: resource.kind)
async def test_unreadable_object_does_not_count_as_deleted(writer, resource):
    context = offline_context(OBJECTS | {resource: []})
    informer = context.informers.of(resource)
    informer.quarantined = frozenset(map(key_of, OBJECTS[resource]))
    reconciler = controller.LocalVolumeReconciler(context)
    with pytest.raises(StatusError):
        await reconciler.reconcile(KEY)
    assert not writer.mock_calls
    informer.quarantined = frozenset()
    await reconciler.reconcile(KEY)
    assert writer.mock_calls


@pytest.mark.parametrize(("uid", "pods"), [("1", [pod()]), ("2", [])])
async def test_new_claim_with_the_same_name_does_not_control_the_volume(plan, uid, pods):
    claim = replace(CLAIM, metadata=replace(CLAIM.metadata, uid=uid))
    await controller.LocalVolumeReconciler(
        offline_context(OBJECTS | {PERSISTENT_VOLUME_CLAIMS: [claim]})
    ).reconcile(KEY)
    assert plan.call_args.args[0].pods == pods


@pytest.mark.parametrize(("namespace", "siblings"), [("shop", 1), ("other", 0)])
async def test_claim_cannot_tie_a_volume_to_that_of_another_namespace(plan, namespace, siblings):
    (first,) = pod().spec.volumes
    second = replace(first, persistent_volume_claim=replace(first.persistent_volume_claim, claim_name="logs"))
    reference = replace(persistent_volume().spec.claim_ref, namespace=namespace, name="logs", uid="logs")
    objects = {
        PODS: [renamed(pod(), "db", volumes=(first, second))],
        PERSISTENT_VOLUME_CLAIMS: [CLAIM, renamed(CLAIM, "logs", volume_name="pvc-2")],
        PERSISTENT_VOLUMES: [persistent_volume(), renamed(persistent_volume(), "pvc-2", claim_ref=reference)],
        LOCAL_VOLUMES: [volume(), renamed(volume(), "pvc-2")],
    }
    await controller.LocalVolumeReconciler(offline_context(OBJECTS | objects)).reconcile(KEY)
    assert len(plan.call_args.args[0].siblings) == siblings


async def test_fencing_uses_the_lease_of_the_primary_and_the_time_since_its_pods_changed(plan):
    tick = Mock()
    context = offline_context(OBJECTS, tick=tick, pod_lease_age={"a": 7}.get)
    reconciler = controller.LocalVolumeReconciler(context)
    for now, name, seconds in ((5, "db", 0), (15, "db", 10), (20, "second", 0)):
        tick.return_value = now
        context.informers.of(PODS).set(renamed(pod(), name))
        assert await reconciler.reconcile(KEY) == 5
        (found,) = plan.call_args.args
        assert (found.lease_age_seconds, found.same_pods_seconds) == (7, seconds)


async def test_transition_ends_only_after_all_its_other_writes(writer):
    move = {"id": "move", "action": "Move", "fromNode": "a", "toNode": "b"}
    moved = volume(roles={"a": "Standby", "b": "Primary"}, transition=move)
    await controller.LocalVolumeReconciler(offline_context(OBJECTS | {LOCAL_VOLUMES: [moved]})).reconcile(KEY)
    assert [(name, options.get("subresource")) for name, _, options in writer.method_calls] == [
        ("update", None),
        ("patch", "status"),
        ("delete", None),
        ("update", "status"),
        ("update", None),
    ]
    assert writer.update.call_args.args[0].spec.transition is None


async def test_failover_reports_its_loss_on_the_claim(writer):
    context = offline_context(
        OBJECTS | {NODES: [node("a", **WRITTEN_OFF), node("b")], PODS: []}, copy_ages=lambda _: {"b": 5}
    )
    (created,) = persistent = context.informers.of(PERSISTENT_VOLUMES)
    persistent.set(replace(created, metadata=replace(created.metadata, annotations={})))
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    claim, event = context.events.recorder().record.call_args.args
    spec_writes = [each for each in writer.update.mock_calls if not each.kwargs]
    assert (claim, event.reason, len(spec_writes)) == (CLAIM, "VolumeFailover", 1)


async def test_volume_gets_the_copies_of_its_storage_class(writer):
    context = offline_context(OBJECTS | {STORAGE_CLASSES: [storage_class(parameters={"copies": "3"})]})
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    assert writer.update.call_args.args[0].spec.copies == 3


def with_backups(context, url):
    entry = base64.b64encode(b'{"destination": {"url": "%s"}}' % url).decode()
    meta = meta_v1.ObjectMeta(namespace=BACKUP_SECRET.namespace, name=BACKUP_SECRET.name)
    secret = core_v1.Secret(metadata=meta, data={"configuration": entry})
    context.informers.of(SECRETS, fields=SECRET_FIELDS).set(secret)
    return context


@pytest.mark.parametrize(
    ("copies", "url", "expected"), [("1", b"", False), ("2", b"", True), ("1", b"/b", True)]
)
async def test_volume_with_copies_or_backups_is_protected_from_its_creation(writer, copies, url, expected):
    objects = OBJECTS | {LOCAL_VOLUMES: [], STORAGE_CLASSES: [storage_class(parameters={"copies": copies})]}
    await controller.LocalVolumeReconciler(with_backups(offline_context(objects), url)).reconcile(KEY)
    assert writer.create.call_args.args[0].spec.is_protected is expected


async def test_change_of_any_related_object_or_of_a_possible_standby_causes_a_reconcile(monkeypatch):
    monkeypatch.setattr(controller, "Controller", Mock())
    objects = OBJECTS | {NODES: [node("c")], STORAGE_CLASSES: [storage_class()]}
    watches = (
        call.args for call in controller.build(with_backups(offline_context(objects), b"")).watch.mock_calls
    )
    assert [set(keys_of(obj)) for cache, keys_of in watches for obj in cache] == [{KEY}] * (len(objects) + 1)


@pytest.mark.parametrize(("claims", "siblings"), [(("db", "logs"), 1), (("logs",), 0)])
async def test_volumes_stay_together_without_a_pod_until_the_workload_drops_one(plan, claims, siblings):
    def used_with(*names):
        return replace(
            volume(), status=LocalVolumeStatus(users=(VolumeUser(workload="Pod/db", claims=names),))
        )

    reference = replace(persistent_volume().spec.claim_ref, name="logs", uid="logs")
    objects = {
        PODS: [],
        PERSISTENT_VOLUME_CLAIMS: [CLAIM, renamed(CLAIM, "logs", volume_name="pvc-2")],
        PERSISTENT_VOLUMES: [persistent_volume(), renamed(persistent_volume(), "pvc-2", claim_ref=reference)],
        LOCAL_VOLUMES: [used_with("db", "logs"), renamed(used_with(*claims), "pvc-2")],
    }
    await controller.LocalVolumeReconciler(offline_context(OBJECTS | objects)).reconcile(KEY)
    assert len(plan.call_args.args[0].siblings) == siblings
