"""A node made of the shipped in-memory adapters, in virtual time."""

import asyncio

import pytest

from tests.support.node.rig import Rig, make_pod


@pytest.fixture
def pod_of():
    """Return the maker of pods."""
    return make_pod


@pytest.fixture
async def rig(tmp_path):
    """Return a node whose agent is not started yet."""
    made = Rig(tmp_path)
    yield made
    await made.stop()
    made.machine.power_off()
    await asyncio.sleep(0.1)
