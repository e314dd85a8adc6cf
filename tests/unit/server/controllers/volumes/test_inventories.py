"""Tests that a claim that is created again after a restore does not silently start empty."""

from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.edge.volume_inventories import VolumeInventory
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS
from edgekube.api.kinds.edgekube_v1 import VOLUME_INVENTORIES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import key_of
from edgekube.server.controllers.volumes import local_path_provisioner
from tests.support.controllers.local_volumes import CLAIM, WRITTEN_OFF, node, storage_class
from tests.support.controllers.offline_context import offline_context, record_writes

EARLIER = "/usb/pvc-0_shop_db"
EMPTY = "/ssd/pvc-1_shop_db"
UNKNOWN = {"status": {"isAwaited": True, "isUnknown": True}}
FORGOTTEN = {"status": {"data": [{"path": EARLIER, "isForgotten": True}]}}


@pytest.mark.parametrize(
    ("inventory", "seconds", "paths", "warnings"),
    [
        (FORGOTTEN, 999, [], ["ProvisioningFailed"]),
        (FORGOTTEN | {"spec": {"selected": [EARLIER]}}, 0, [EARLIER], []),
        ({"status": {"data": [{"path": EARLIER}]}}, 0, [EMPTY], []),
        ({"status": {"isAwaited": True}}, 59, [], []),
        ({"status": {"isAwaited": True}}, 61, [EMPTY], ["EarlierDataUnknown"]),
        (UNKNOWN, 999, [], ["ProvisioningFailed"]),
        (UNKNOWN | {"metadata": {"name": "tainted"}}, 0, [], ["ProvisioningFailed"]),
        (UNKNOWN | {"metadata": {"name": "removed"}}, 0, [EMPTY], ["EarlierDataUnknown"]),
    ],
)
async def test_claim_waits_for_the_reports_and_for_the_owner(
    monkeypatch, inventory, seconds, paths, warnings
):
    annotations = {
        "volume.kubernetes.io/storage-provisioner": "edgekube.io/local-path",
        "volume.kubernetes.io/selected-node": "a",
    }
    claim = replace(
        CLAIM,
        metadata=replace(CLAIM.metadata, annotations=annotations),
        spec=replace(CLAIM.spec, volume_name="", storage_class_name="copied"),
    )
    objects = {
        NODES: [node("a"), node("b", ready=False), node("tainted", **WRITTEN_OFF)],
        STORAGE_CLASSES: [storage_class()],
        PERSISTENT_VOLUME_CLAIMS: [claim],
        VOLUME_INVENTORIES: [msgspec.convert({"metadata": {"name": "b"}} | inventory, VolumeInventory)],
    }
    writer = record_writes(monkeypatch, local_path_provisioner)
    tick = Mock(return_value=0)
    context = offline_context(objects, tick=tick)
    provisioner = local_path_provisioner.LocalPathProvisioner(context)
    tick.return_value = seconds
    await provisioner.reconcile(key_of(claim))
    assert [call.args[0].spec.local.path for call in writer.create.mock_calls] == paths
    assert [call.args[1] for call in context.events.recorder().warning.mock_calls] == warnings
