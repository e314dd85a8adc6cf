"""Tests StorageVersionMigrations with the whole control plane."""

import json

import msgspec
import pytest

from edgekube.api.errors import Forbidden, InternalError, Invalid
from edgekube.api.kinds.storagemigration_v1 import STORAGE_VERSION_MIGRATIONS as MIGRATIONS
from edgekube.api.resource import Key
from edgekube.server.controllers import storage_version_migrator
from tests.support.controllers.widgets import DEFINITIONS, WIDGETS, create_widget, define_widgets, version

pytestmark = pytest.mark.looptime

KEY = Key("", "migration")


async def create_migration(client, resource="widgets", group="example.com"):
    tree = {"metadata": {"name": KEY.name}, "spec": {"resource": {"group": group, "resource": resource}}}
    await client.create(MIGRATIONS, msgspec.convert(tree, MIGRATIONS.type))


async def outcome(control_plane):
    """Wait until the migration has ended, and return its only true condition."""

    async def find():
        conditions = (await control_plane.client.get(MIGRATIONS, KEY)).status.conditions
        true = [each for each in conditions if each.status == "True"]
        return true if any(each.type != "Running" for each in true) else None

    (condition,) = await control_plane.eventually(find)
    return condition


async def create_outdated_widgets(control_plane):
    widgets = await define_widgets(control_plane, version("v1"))
    for name in "abc":
        await create_widget(control_plane, widgets, name)
    await define_widgets(control_plane, version("v1", storage=False), version("v2"))


async def stored_versions(store):
    records = (await store.list("")).records
    return [
        json.loads(each.value)["apiVersion"]
        for each in records
        if b'"kind":"Widget",' in each.value and b"CustomResourceDefinition" not in each.value
    ]


async def test_migration_rewrites_objects_so_that_the_old_version_can_be_removed(
    control_plane, api_store, monkeypatch
):
    monkeypatch.setattr(storage_version_migrator, "PAGE_SIZE", 2)
    await create_outdated_widgets(control_plane)
    assert await stored_versions(api_store) == ["example.com/v1"] * 3
    with pytest.raises(Invalid, match="storedVersions"):
        await define_widgets(control_plane, version("v2"))
    await create_migration(control_plane.client)
    assert (await outcome(control_plane)).type == "Succeeded"
    assert await stored_versions(api_store) == ["example.com/v2"] * 3
    await define_widgets(control_plane, version("v2"))


@pytest.mark.parametrize(
    ("error", "result", "versions"),
    [(Forbidden("denied"), "Failed", ["v1", "v2"]), (InternalError("webhook"), "Succeeded", ["v2"])],
)
async def test_migration_fails_after_a_rejection_and_retries_after_a_server_error(
    control_plane, monkeypatch, error, result, versions
):
    errors = [error]
    do = control_plane.transport.do

    async def fail_once(call):
        if (call.verb, call.name) == ("patch", "b") and errors:
            raise errors.pop()
        return await do(call)

    await create_outdated_widgets(control_plane)
    monkeypatch.setattr(control_plane.transport, "do", fail_once)
    await create_migration(control_plane.client)
    assert (await outcome(control_plane)).type == result
    assert (await control_plane.client.get(DEFINITIONS, WIDGETS))["status"]["storedVersions"] == versions


@pytest.mark.parametrize(("resource", "result"), [("configmaps", "Succeeded"), ("unknown", "Failed")])
async def test_migration_succeeds_only_for_a_served_resource(control_plane, monkeypatch, resource, result):
    monkeypatch.setattr(storage_version_migrator, "DISCOVERY_SECONDS", 0)
    await create_migration(control_plane.client, resource, "")
    condition = await outcome(control_plane)
    assert condition.type == result
    assert resource in condition.message


async def test_api_server_rejects_invalid_migrations_and_changes_of_the_outcome(api_client):
    def status(*outcomes, version="7"):
        fields = {
            "status": "True",
            "reason": "R",
            "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        conditions = [{"type": each, **fields} for each in outcomes]
        patch = {"status": {"conditions": conditions, "resourceVersion": version}}
        return api_client.patch(MIGRATIONS, KEY, patch, subresource="status")

    for resource, group, field in (("", "", "resource"), ("Pods", "", "resource"), ("pods", "a_b", "group")):
        with pytest.raises(Invalid, match=f"spec.resource.{field}"):
            await create_migration(api_client, resource, group)
    await create_migration(api_client)
    with pytest.raises(Invalid, match="immutable"):
        await api_client.patch(MIGRATIONS, KEY, {"spec": {"resource": {"resource": "pods"}}})
    with pytest.raises(Invalid, match="positive integer"):
        await status(version="x")
    await status("Failed")
    with pytest.raises(Invalid, match="immutable"):
        await status("Failed", version="8")
    with pytest.raises(Invalid, match="cannot both be true"):
        await status("Failed", "Succeeded")
    with pytest.raises(Invalid, match="must stay true"):
        await status("Succeeded")
