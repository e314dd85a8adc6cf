"""Tests the check that follows the provisioning of a pod's volumes."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.resource import key_of
from edgekube.server.scheduler import volume_binder
from tests.support.controllers.local_volumes import CLAIM, persistent_volume


async def test_pod_is_not_bound_if_its_claim_has_received_a_volume_on_another_node(monkeypatch):
    monkeypatch.setattr(volume_binder, "are_claims_bound", lambda *_: True)
    cache = Mock(
        claims={key_of(CLAIM): CLAIM},
        volumes={"pvc-1": persistent_volume()},
        labels_of=lambda node: {"kubernetes.io/hostname": node},
    )
    client = Mock(patch=AsyncMock(return_value=CLAIM))
    binder = volume_binder.VolumeBinder(client, cache, queue=Mock(), storage_changed=asyncio.Event())
    bindings = Mock(volumes=(), provision=[CLAIM])
    await binder.bind(Mock(), bindings, "a")
    with pytest.raises(volume_binder.VolumeBindingError, match="on another node"):
        await binder.bind(Mock(), bindings, "b")
