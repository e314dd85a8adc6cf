"""Provides a simulated node for tests of pod updates."""

import asyncio

import pytest

from tests.support.kubelet.updates import UpdatingNode


@pytest.fixture
async def node(tmp_path):
    simulated = UpdatingNode(tmp_path)
    yield simulated
    await simulated.stop()
    simulated.machine.power_off()
    await asyncio.sleep(0.01)
