"""Podman after a power cut, on a slow board."""

import asyncio

import pytest

from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.podman.service import PodmanService, ServicePaths


@pytest.mark.looptime
async def test_it_is_waited_for_longer_than_a_minute_and_not_for_ever(tmp_path):
    began = asyncio.get_running_loop().time()
    with pytest.raises(RuntimeUnavailable):
        await PodmanService(ServicePaths(tmp_path, tmp_path)).ready()
    assert asyncio.get_running_loop().time() - began > 60
