"""Deletes protected claims and their namespace under all controllers, and restores them."""

import asyncio
import base64
import random
from argparse import Namespace
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import RECOVER_PATH, Backup, BackupList, RecoveryRequest
from edgekube.api.errors import Conflict, Forbidden, NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.apps_v1 import STATEFUL_SETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.rbac_v1 import ROLE_BINDINGS
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key
from edgekube.cli.backup.deleted import restore_deleted
from edgekube.server.backups.recovery.claims import plan_data
from edgekube.server.backups.recovery.service import Recoverer
from edgekube.server.backups.recovery.sources import Sources
from edgekube.server.backups.settings import BackupError
from edgekube.server.checks.states import check_namespace
from edgekube.server.controllers import saved_namespaces

CLAIMS = core.PERSISTENT_VOLUME_CLAIMS
PASSWORD = base64.b64encode(random.Random(0).randbytes(3000)).decode()
REQUEST = RecoveryRequest(namespace="shop")


class Shop:
    """A namespace with a StatefulSet, whose claim has two copies and is deleted with it."""

    def __init__(self, plane):
        self.plane = plane
        self.client = plane.client
        sources = Sources(plane.client, None, snapshots=None)
        self.recoverer = Recoverer(plane.client, sources, scheme=plane.options.scheme)

    async def create(self, resource, name, **fields):
        key = Key("shop" if resource.namespaced else "", "")
        await self.client.post(resource, key, "", {"metadata": {"name": name}, **fields})

    async def install(self):
        await self.create(core.NAMESPACES, "shop")
        await self.create(core.SECRETS, "login", data={"password": PASSWORD})
        claim = {
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "copied",
            "resources": {"requests": {"storage": "2Gi"}},
        }
        spec = {
            "selector": {"matchLabels": {"app": "db"}},
            "template": {
                "metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [{"name": "db", "image": "db:1"}]},
            },
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        }
        await self.create(STATEFUL_SETS, "db", spec=spec)
        return await self.bound_claim()

    async def until(self, resource, check):
        async def find():
            return next(filter(check, await self.plane.list(resource)), None)

        return await self.plane.eventually(find)

    async def bound_claim(self):
        claim = await self.until(CLAIMS, lambda each: each.status.phase == "Bound")
        name = claim.spec.volume_name
        await self.until(
            LOCAL_VOLUMES,
            lambda each: each.metadata.name == name and each.status.claim and not each.spec.retention,
        )
        await self.until(core.PERSISTENT_VOLUMES, lambda each: len(each.metadata.finalizers) == 1)
        return claim

    async def until_gone(self, resource, name):
        async def is_gone():
            return not await self.plane.list(resource, fields=f"metadata.name={name}")

        await self.plane.eventually(is_gone)

    async def begin(self, *, backups=(), **selection):
        """Create the empty namespace, as the CLI does. Return the result of the dry run."""
        request = RecoveryRequest(namespace="shop", is_dry_run=True, **selection)
        planned = await self.recoverer.recover_namespace(request, BackupList(items=backups))
        await self.client.create(core.NAMESPACES, msgspec.convert(planned.namespace, core.NAMESPACES.type))
        return planned

    async def resume(self):
        return await self.recoverer.recover_namespace(REQUEST, BackupList())

    async def restore(self):
        await self.begin()
        return await self.resume()

    async def restore_without(self, refused):
        """Restore the namespace while the server refuses all new objects of one resource."""
        await self.begin()
        create = self.client.create

        async def refuse(resource, obj, **options):
            if resource.kind == refused.kind:
                raise Forbidden("refused by a webhook")
            return await create(resource, obj, **options)

        with patch.object(self.client, "create", refuse):
            return await self.resume()

    async def problems(self):
        namespace = await self.client.get(core.NAMESPACES, Key("", "shop"))
        return [each.reason for each in check_namespace(namespace, None)]

    async def delete(self):
        await self.client.delete(core.NAMESPACES, Key("", "shop"))
        await self.until_gone(core.NAMESPACES, "shop")
        await self.until(LOCAL_VOLUMES, lambda each: each.spec.retention)


@pytest.fixture
async def shop(control_plane, monkeypatch):
    monkeypatch.setattr("edgekube.server.controllers.namespace_deletion.RETRY_SECONDS", 0.02)
    monkeypatch.setattr(saved_namespaces, "PART_BYTES", 2000)
    await control_plane.node("a", labels={"kubernetes.io/hostname": "a"})
    shop = Shop(control_plane)
    await shop.create(
        STORAGE_CLASSES,
        "copied",
        provisioner="edgekube.io/local-path",
        volumeBindingMode="WaitForFirstConsumer",
        parameters={"copies": "2"},
    )
    return shop


@pytest.mark.parametrize("first", ["workload", "volume", "class"])
async def test_deleted_claim_returns_with_its_volume_and_labels(shop, first):
    name = (await shop.install()).spec.volume_name
    if first == "volume":
        await shop.client.delete(core.PERSISTENT_VOLUMES, Key("", name))
    elif first == "class":
        await shop.client.delete(STORAGE_CLASSES, Key("", "copied"))
    await shop.client.delete(STATEFUL_SETS, Key("shop", "db"))
    await shop.until_gone(core.PERSISTENT_VOLUMES, name)
    retained = await shop.until(LOCAL_VOLUMES, lambda each: each.spec.retention)
    assert (retained.spec.retention.hours, retained.spec.placements[0].role) == (168, "Primary")

    await shop.recoverer.recover_claim(RecoveryRequest(namespace="shop", volume=name))
    claim = await shop.bound_claim()
    assert (claim.spec.volume_name, claim.metadata.labels) == (name, {"app": "db"})


async def test_new_namespace_with_the_same_name_gets_nothing_of_the_deleted_one(shop):
    name = (await shop.install()).spec.volume_name
    await shop.delete()
    assert (await shop.install()).spec.volume_name != name
    with pytest.raises(Conflict, match="the namespace shop exists"):
        await shop.restore()
    with pytest.raises(Conflict, match="another claim"):
        await shop.recoverer.recover_claim(RecoveryRequest(namespace="shop", volume=name))

    (saved,) = await saved_namespaces.list_saved(shop.client, "shop")
    await shop.client.delete(LOCAL_VOLUMES, Key("", name))
    await shop.until_gone(core.SECRETS, saved.name)


async def test_workloads_return_only_after_their_claims_and_a_failed_restore_can_be_repeated(shop):
    name = (await shop.install()).spec.volume_name
    await shop.delete()
    assert "webhook" in (await shop.restore_without(CLAIMS)).failures[0]
    assert not await shop.plane.list(STATEFUL_SETS)
    assert await shop.problems() == ["NamespaceNotRestored"]

    result = await shop.resume()
    assert (result.failures, result.warnings) == ((), ())
    claim = await shop.bound_claim()
    (workload,) = await shop.plane.list(STATEFUL_SETS)
    assert (claim.spec.volume_name, claim.metadata.owner_references[0].uid) == (name, workload.metadata.uid)
    assert (await shop.client.get(core.SECRETS, Key("shop", "login"))).data == {"password": PASSWORD}
    assert not await saved_namespaces.list_saved(shop.client, "shop")
    assert await shop.problems() == []


@pytest.mark.parametrize("has_complete_state", [True, False])
async def test_half_restored_namespace_is_the_last_choice_after_its_deletion(shop, has_complete_state):
    await shop.install()
    await shop.delete()
    (complete,) = await saved_namespaces.list_saved(shop.client, "shop")
    assert (await shop.restore_without(STATEFUL_SETS)).failures
    await shop.bound_claim()
    await shop.delete()
    if not has_complete_state:
        await saved_namespaces.delete_saved(shop.client, complete.labels[saved_namespaces.UID_LABEL])

    (warning,) = (await shop.begin()).warnings
    assert "is incomplete, because a restore had not finished" in warning
    await shop.resume()
    assert bool(await shop.plane.list(STATEFUL_SETS)) == has_complete_state


async def test_restore_that_fails_before_it_has_found_its_objects_is_reported(shop):
    async def serve(path, body):
        if path != RECOVER_PATH:
            return await shop.client.create(core.NAMESPACES, msgspec.convert(body, core.NAMESPACES.type))
        if not (request := msgspec.convert(body, RecoveryRequest)).is_dry_run:
            raise BackupError("the destination has failed")
        return msgspec.to_builtins(await shop.recoverer.recover_namespace(request, BackupList()))

    def send(_method, path, body):
        return asyncio.run_coroutine_threadsafe(serve(path, body), loop).result()

    await shop.install()
    await shop.delete()
    loop = asyncio.get_running_loop()
    session = Mock(namespace="shop", get=Mock(side_effect=NotFound("deleted")), client=Mock(send=send))
    options = Namespace(all=True, before=None, to=None, resume=False, yes=True, timeout=0)
    with pytest.raises(BackupError):
        await asyncio.to_thread(restore_deleted, session, options)
    assert await shop.problems() == ["NamespaceNotRestored"]

    assert not (await shop.resume()).failures
    assert await shop.plane.list(STATEFUL_SETS)
    assert await shop.problems() == []


async def test_repeated_restore_waits_for_the_one_that_still_runs(shop):
    await shop.install()
    await shop.delete()
    await shop.begin()
    restores = (shop.resume() for _ in range(2))
    first, second = await asyncio.gather(*restores, return_exceptions=True)
    assert first.failures == ()
    assert str(second).startswith("the namespace shop exists")


async def test_resumed_restore_uses_the_state_that_the_first_attempt_has_selected(shop, monkeypatch):
    await shop.install()
    await shop.delete()
    (saved,) = await saved_namespaces.list_saved(shop.client, "shop")
    await shop.begin(before=2e9, node="a")
    monkeypatch.setattr("edgekube.server.backups.recovery.service.plan_data", spy := Mock(wraps=plan_data))
    assert not (await shop.recoverer.recover_namespace(replace(REQUEST, before=1.0), BackupList())).failures
    assert spy.call_args.kwargs["node"] == "a"
    assert saved not in await saved_namespaces.list_saved(shop.client, "shop")


async def test_resumed_restore_does_not_switch_to_another_state_of_the_namespace(shop, monkeypatch):
    await shop.install()
    await shop.delete()
    (saved,) = await saved_namespaces.list_saved(shop.client, "shop")
    uid = saved.labels[saved_namespaces.UID_LABEL]
    monkeypatch.setattr(
        Sources, "_read", AsyncMock(return_value=await saved_namespaces.load_saved(shop.client, uid))
    )
    older, newer = (Backup(id=day, time=f"2026-05-0{day}T12:00:00Z") for day in "12")
    await shop.begin()
    await saved_namespaces.delete_saved(shop.client, uid)
    with pytest.raises(NotFound, match="delete the namespace and restore it again"):
        await shop.recoverer.recover_namespace(REQUEST, BackupList(items=(older,)))
    with pytest.raises(BackupError, match="cannot be listed: connection refused"):
        await shop.recoverer.recover_namespace(REQUEST, BackupList(error="connection refused"))

    await shop.client.delete(core.NAMESPACES, Key("", "shop"))
    await shop.until_gone(core.NAMESPACES, "shop")
    await shop.begin(backups=(older,))
    result = await shop.recoverer.recover_namespace(REQUEST, BackupList(items=(older, newer)))
    assert older.time in result.source


async def test_deleting_the_empty_namespace_cancels_its_restore(shop):
    async def find_after_deletion(*arguments, **options):
        source = await find(*arguments, **options)
        await shop.client.delete(core.NAMESPACES, Key("", "shop"))
        await shop.until_gone(core.NAMESPACES, "shop")
        return source

    await shop.install()
    await shop.delete()
    await shop.begin()
    find = Sources.find
    with patch.object(Sources, "find", find_after_deletion), pytest.raises(Conflict, match="canceled"):
        await shop.resume()
    assert not await shop.plane.list(core.NAMESPACES, fields="metadata.name=shop")
    assert not (await shop.restore()).failures


async def test_role_returns_only_to_the_user_who_had_it(shop):
    async def add_user(name):
        await shop.client.post(
            core.SERVICE_ACCOUNTS, Key("edgekube-users", ""), "", {"metadata": {"name": name}}
        )

    await shop.install()
    await shop.create(core.NAMESPACES, "edgekube-users")
    for name in ("kept", "replaced", "removed"):
        await add_user(name)
    subjects = [
        {"kind": "ServiceAccount", "namespace": "edgekube-users", "name": "kept"},
        {"kind": "ServiceAccount", "namespace": "edgekube-users", "name": "replaced"},
        {"kind": "User", "name": "system:serviceaccount:edgekube-users:removed"},
        {"kind": "User", "name": "joe"},
    ]
    role = {"kind": "ClusterRole", "name": "view"}
    await shop.create(ROLE_BINDINGS, "team", roleRef=role, subjects=subjects)
    await shop.delete()
    for name in ("replaced", "removed"):
        await shop.client.delete(core.SERVICE_ACCOUNTS, Key("edgekube-users", name))
    await add_user("replaced")

    result = await shop.restore()
    restored = await shop.client.get(ROLE_BINDINGS, Key("shop", "team"))
    assert [each.name for each in restored.subjects] == ["kept", "joe"]
    assert [each.partition(" was ")[0] for each in result.warnings] == [
        "the user removed",
        "the user replaced",
    ]
    accounts = await shop.client.list(core.SERVICE_ACCOUNTS, namespace="edgekube-users")
    assert "removed" not in [each.metadata.name for each in accounts.items]


async def test_namespace_is_saved_in_any_number_of_parts(shop, monkeypatch):
    monkeypatch.setattr(saved_namespaces, "PART_BYTES", 35)
    await shop.install()
    await shop.delete()
    assert len(await shop.plane.list(core.SECRETS)) > 101
    await shop.restore()
    assert (await shop.client.get(core.SECRETS, Key("shop", "login"))).data == {"password": PASSWORD}


async def test_failed_save_leaves_no_parts(shop, monkeypatch):
    await shop.install()
    create = shop.client.create

    async def refuse_last(resource, obj):
        if saved_namespaces.NAME_LABEL in obj.metadata.labels:
            raise Forbidden("the store is full")
        return await create(resource, obj)

    monkeypatch.setattr(shop.client, "create", refuse_last)
    namespace = await shop.client.get(core.NAMESPACES, Key("", "shop"))
    with pytest.raises(Forbidden, match="is full"):
        await saved_namespaces.save_namespace(shop.client, namespace, scheme=shop.plane.options.scheme)
    assert not (await shop.client.list(core.SECRETS, labels=saved_namespaces.UID_LABEL)).items
