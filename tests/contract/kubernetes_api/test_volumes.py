"""Tests that controllers can write back whole PersistentVolumes and claims with immutable fields."""

import pytest

MODES = {"accessModes": ["ReadWriteOnce"]}
SIZE = {"storage": "1Gi"}
SOURCE = {"apiGroup": "", "kind": "PersistentVolumeClaim", "name": "other"}
ANYWHERE = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]}]}
HOST_PATH = {"hostPath": {"path": "/a"}}


@pytest.mark.parametrize(
    ("volume_fields", "claim_fields"),
    [
        (HOST_PATH, {"dataSource": SOURCE}),
        (HOST_PATH, {"dataSourceRef": SOURCE}),
        ({"local": {"path": "/a", "fsType": ""}, "nodeAffinity": {"required": ANYWHERE}}, {}),
        ({"azureDisk": {"diskName": "a", "diskURI": "https://a/b", "fsType": ""}}, {}),
    ],
    ids=["dataSource", "dataSourceRef", "local", "azureDisk"],
)
async def test_empty_string_in_an_immutable_field_does_not_block_volume_binding_or_deletion(
    api, volume_fields, claim_fields
):
    name = api.namespace
    common = {**MODES, "storageClassName": api.namespace}
    if claim_fields:
        # A claim with a data source is bound only to a volume that it names.
        claim_fields = {**claim_fields, "volumeName": name}
    objects = {
        f"{api.base}/persistentvolumeclaims": {**common, "resources": {"requests": SIZE}, **claim_fields},
        "/api/v1/persistentvolumes": {**common, "capacity": SIZE, **volume_fields},
    }
    for path, spec in objects.items():
        await api.post(path, {"metadata": {"name": name}, "spec": spec})
    for path in objects:
        await api.wait_for(f"{path}/{name}", lambda tree: tree["status"]["phase"] == "Bound")
    for path in objects:
        await api.delete(f"{path}/{name}")
        await api.wait_until_deleted(f"{path}/{name}")
