"""Tests what the LocalVolume controller reads from its caches, and the order of its writes."""

import asyncio
import base64
import json
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import SECRET_FIELDS
from edgekube.api.edge.local_volumes import LocalVolumeStatus, VolumeBackupStatus, VolumeUser
from edgekube.api.errors import StatusError
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, SECRETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.kinds.node_v1 import RUNTIME_CLASSES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.volumes.local_volumes import controller
from tests.support.controllers.local_volumes import (
    CLAIM,
    TIME,
    WRITTEN_OFF,
    node,
    persistent_volume,
    pod,
    storage_class,
    volume,
)
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.tables import cases
from tests.support.tasks import running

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


@pytest.mark.looptime
@pytest.mark.parametrize(
    "resource", [VOLUME_INVENTORIES, RESOURCE_CLAIM_TEMPLATES, RUNTIME_CLASSES], ids=lambda each: each.kind
)
async def test_nothing_is_decided_before_the_caches_have_synced(plan, resource):
    context = offline_context(OBJECTS)
    built = controller.build(context)
    for informer in context.informers:
        informer.synced.set()
    context.informers.of(resource).synced.clear()
    built.queue.add(KEY)
    async with running(built.run()):
        await asyncio.sleep(1)
        assert not plan.called
        context.informers.of(resource).synced.set()
        await asyncio.sleep(1)
        assert plan.called


def pod_with_claims(*names):
    sources = (core_v1.PersistentVolumeClaimVolumeSource(claim_name=name) for name in names)
    volumes = tuple(core_v1.Volume(name=each.claim_name, persistent_volume_claim=each) for each in sources)
    return renamed(pod(), "-".join(names), volumes=volumes)


@pytest.mark.parametrize(("shared", "siblings"), [("logs", ["cache", "logs"]), ("nfs", []), ("unbound", [])])
async def test_only_a_shared_local_volume_ties_the_volumes_of_two_pods(plan, shared, siblings):
    context = offline_context(
        OBJECTS | {PODS: [pod_with_claims("db", shared), pod_with_claims(shared, "cache")]}
    )
    of = context.informers.of
    of(PERSISTENT_VOLUME_CLAIMS).set(renamed(CLAIM, "unbound", volume_name=""))
    for name in ("cache", "logs", "nfs"):
        reference = replace(persistent_volume().spec.claim_ref, name=name, uid=name)
        of(PERSISTENT_VOLUME_CLAIMS).set(renamed(CLAIM, name, volume_name=name))
        of(PERSISTENT_VOLUMES).set(renamed(persistent_volume(), name, claim_ref=reference))
    for name in ("cache", "logs"):
        of(LOCAL_VOLUMES).set(renamed(volume(), name))
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    assert [each.metadata.name for each in plan.call_args.args[0].siblings] == siblings


@pytest.mark.parametrize(("is_ephemeral", "claims"), [(False, [CLAIM]), (True, [])])
async def test_only_a_lasting_volume_inherits_the_settings_of_its_pods_claims(plan, is_ephemeral, claims):
    context = offline_context(OBJECTS | {LOCAL_VOLUMES: [volume(isEphemeral=is_ephemeral)]})
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    assert plan.call_args.args[0].sibling_claims == claims


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_finished_pod_counts_only_while_it_is_being_deleted(plan, is_deleted):
    context = offline_context(OBJECTS | {PODS: [pod(phase="Succeeded", is_deleted=is_deleted)]})
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    assert bool(plan.call_args.args[0].pods) is is_deleted


@pytest.mark.parametrize(("is_controller", "nodes"), [(False, ["a"]), (True, [])])
async def test_node_name_stays_a_restriction_unless_the_pod_has_a_template(plan, is_controller, nodes):
    owner = meta_v1.OwnerReference(
        api_version="apps/v1", kind="ReplicaSet", name="db", uid="1", controller=is_controller
    )
    pinned = replace(pod(), metadata=replace(pod().metadata, owner_references=(owner,)))
    context = offline_context(OBJECTS | {PODS: [pinned]})
    entry = {"manager": "creator", "operation": "Update", "fieldsV1": {"f:spec": {"f:nodeName": {}}}}
    context.client.transport.do.return_value = json.dumps({"metadata": {"managedFields": [entry]}}).encode()
    reconciler = controller.LocalVolumeReconciler(context)
    for _ in range(2):
        await reconciler.reconcile(KEY)
        assert [each.spec.node_name for each in plan.call_args.args[0].next_pods] == nodes


async def test_offline_time_does_not_include_the_time_in_which_the_primary_was_ready(plan):
    context = offline_context(OBJECTS, tick=(tick := Mock()))
    reconciler = controller.LocalVolumeReconciler(context)
    for now, is_ready in ((0, True), (1000, False), (1030, False)):
        tick.return_value = now
        context.informers.of(NODES).set(node("a", ready=is_ready))
        await reconciler.reconcile(KEY)
    assert plan.call_args.args[0].offline_seconds == 30


async def test_volume_that_is_created_again_inherits_no_elapsed_time(plan):
    context = offline_context(OBJECTS | {PERSISTENT_VOLUMES: []}, tick=(tick := Mock(return_value=0)))
    reconciler = controller.LocalVolumeReconciler(context)
    await reconciler.reconcile(KEY)
    context.informers.of(LOCAL_VOLUMES).delete(KEY)
    await reconciler.reconcile(KEY)
    tick.return_value = 1000
    context.informers.of(LOCAL_VOLUMES).set(volume())
    await reconciler.reconcile(KEY)
    (found,) = plan.call_args.args
    assert found.same_pods_seconds == found.same_primary_seconds == found.offline_seconds == 0
    assert found.uncounted_seconds == found.error_seconds == 0


@pytest.mark.parametrize(("is_enabled", "hours"), [(True, [1]), (False, [])])
async def test_retained_data_expires_only_while_local_storage_is_enabled(writer, is_enabled, hours):
    retained = volume(copies=1, isProtected=True, retention={"since": TIME, "hours": 168})
    context = offline_context({LOCAL_VOLUMES: [retained]}, tick=(tick := Mock()), local_storage=is_enabled)
    reconciler = controller.LocalVolumeReconciler(context)
    for now in (0, 3600):
        tick.return_value = now
        assert await reconciler.reconcile(KEY) == 60
    assert [call.args[0].status.retained_hours for call in writer.update.mock_calls] == hours


OVER_LIMIT = {"setAsidePaths": ["/aside/1", "/aside/2"], "setAsideBytes": 90, "diskBytes": 100}


@cases(
    "current, seconds",
    {
        "standby": (volume(), 60),
        "too much set-aside data": (volume(copies=1, reports={"a": OVER_LIMIT}), 60),
        "neither": (volume(copies=1), None),
    },
)
async def test_standbys_and_set_aside_data_are_checked_without_a_change(current, seconds):
    context = offline_context(OBJECTS | {LOCAL_VOLUMES: [current], PODS: []})
    assert await controller.LocalVolumeReconciler(context).reconcile(KEY) == seconds


@pytest.mark.parametrize(("backup", "expected"), [(VolumeBackupStatus(id="ab12"), True), (None, False)])
async def test_malformed_backup_configuration_does_not_change_the_protection(plan, backup, expected):
    current = replace(volume(copies=1), status=LocalVolumeStatus(backup=backup))
    context = with_backups(offline_context(OBJECTS | {LOCAL_VOLUMES: [current]}), b'"')
    await controller.LocalVolumeReconciler(context).reconcile(KEY)
    assert plan.call_args.args[0].has_backups is expected


@pytest.mark.parametrize(("report", "is_removed"), [("Deleted", True), ("Ready", False)])
async def test_volume_is_removed_when_all_nodes_have_deleted_its_data(writer, report, is_removed):
    reports = {"a": {"state": "Deleted"}, "b": {"state": report}}
    current = volume(roles={"a": "Deleted", "b": "Deleted"}, reports=reports)
    await controller.LocalVolumeReconciler(offline_context({LOCAL_VOLUMES: [current]})).reconcile(KEY)
    assert writer.delete.called is is_removed


@pytest.mark.parametrize(("name", "is_created"), [("pvc-1", True), ("photos", False)])
async def test_volume_without_a_claim_is_managed_if_the_provisioner_has_created_it(writer, name, is_created):
    context = offline_context({PERSISTENT_VOLUMES: [renamed(persistent_volume(), name, claim_ref=None)]})
    await controller.LocalVolumeReconciler(context).reconcile(Key("", name))
    assert writer.create.called is is_created


async def test_problem_is_reported_once_on_the_claim(writer):
    context = offline_context(OBJECTS | {LOCAL_VOLUMES: [volume(review={"nodes": ["d"]})]})
    reconciler = controller.LocalVolumeReconciler(context)
    await reconciler.reconcile(KEY)
    stored = writer.update.call_args.args[0]
    stored = replace(stored, metadata=replace(stored.metadata, resource_version="21"))
    context.informers.of(LOCAL_VOLUMES).set(stored)
    await reconciler.reconcile(KEY)
    assert [call.args[:2] for call in context.events.recorder().mock_calls] == [(CLAIM, "VolumeDegraded")]
