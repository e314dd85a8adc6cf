"""PersistentVolumes and claims in the hands of their controllers, which write them back whole."""

import pytest

MODES = {"accessModes": ["ReadWriteOnce"]}
SIZE = {"storage": "1Gi"}
SOURCE = {"apiGroup": "", "kind": "PersistentVolumeClaim", "name": "other"}
ANYWHERE = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]}]}
HOST_PATH = {"hostPath": {"path": "/a"}}


@pytest.mark.parametrize(
    ("of_volume", "of_claim"),
    [
        (HOST_PATH, {"dataSource": SOURCE}),
        (HOST_PATH, {"dataSourceRef": SOURCE}),
        ({"local": {"path": "/a", "fsType": ""}, "nodeAffinity": {"required": ANYWHERE}}, {}),
        ({"azureDisk": {"diskName": "a", "diskURI": "https://a/b", "fsType": ""}}, {}),
    ],
    ids=["dataSource", "dataSourceRef", "local", "azureDisk"],
)
async def test_an_empty_string_that_may_not_change_hinders_neither_binding_nor_deletion(
    api, of_volume, of_claim
):
    name = api.namespace
    common = {**MODES, "storageClassName": api.namespace}
    objects = {
        f"{api.base}/persistentvolumeclaims": {**common, "resources": {"requests": SIZE}, **of_claim},
        "/api/v1/persistentvolumes": {**common, "capacity": SIZE, **of_volume},
    }
    for path, spec in objects.items():
        await api.post(path, {"metadata": {"name": name}, "spec": spec})
    for path in objects:
        await api.comes(f"{path}/{name}", lambda tree: tree["status"]["phase"] == "Bound")
    for path in objects:
        await api.delete(f"{path}/{name}")
        await api.gone(f"{path}/{name}")
