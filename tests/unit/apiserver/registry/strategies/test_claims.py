"""Tests that a client is warned when the server drops a claim's data source."""

import pytest

CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
SNAPSHOT = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "a"}
VOLSYNC = {"apiGroup": "volsync.backube", "kind": "ReplicationDestination", "name": "a"}


def claim(**fields):
    return {"metadata": {"name": "data"}, "spec": {**SPEC, **fields}}


def warnings_of(response):
    return [value for name, value in response.headers if name == "Warning"]


@pytest.mark.parametrize("source", [VOLSYNC, {"kind": "VolumeSnapshot", "name": "a"}])
async def test_dropped_data_source_causes_a_warning(api, source):
    response = await api.send("POST", CLAIMS, claim(dataSource=source))
    assert response.code == 201
    (warning,) = warnings_of(response)
    assert "spec.dataSource: ignored" in warning
    assert "dataSourceRef" in warning
    assert "dataSource" not in (await api.get(f"{CLAIMS}/data"))["spec"]


@pytest.mark.parametrize("fields", [{"dataSource": SNAPSHOT}, {"dataSourceRef": VOLSYNC}])
async def test_stored_data_source_causes_no_warning(api, fields):
    assert warnings_of(await api.send("POST", CLAIMS, claim(**fields))) == []
    assert "dataSource" in (await api.get(f"{CLAIMS}/data"))["spec"]


@pytest.mark.parametrize(("stored", "count"), [({}, 1), ({"dataSourceRef": VOLSYNC}, 0)])
async def test_update_causes_a_warning_only_if_its_data_source_is_dropped(api, stored, count):
    await api.post(CLAIMS, claim(**stored))
    patch = {"spec": {"dataSource": VOLSYNC, "dataSourceRef": None}}
    response = await api.send("PATCH", f"{CLAIMS}/data", patch, content_type="application/merge-patch+json")
    assert response.code == 200
    assert len(warnings_of(response)) == count
