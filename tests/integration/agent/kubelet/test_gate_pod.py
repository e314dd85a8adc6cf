"""Tests the gate's pod on real podman."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.host.network.base import Attachment
from tests.support.kubelet.podman_harness import node

__all__ = ["node"]

pytestmark = pytest.mark.root


async def test_pod_runs_only_if_the_limits_of_pods_allow_it(node):
    # The fake network creates no namespace, so the pod joins that of podman.
    attachment = Attachment("", "/proc/1/ns/net", "127.8.0.2", "")
    node.network.reserve = node.network.attach = AsyncMock(return_value=attachment)
    for limit, fails in ((1, True), (100, False)):
        node.settings = {"pod_max_pids": limit, "seccomp_default": True}
        node.start()
        async with asyncio.timeout(50):
            cause = await node.kubelet.run_gate_pod()
        assert bool(cause) is fails, cause
        await node.until(lambda: not node.kubelet.workers)
        assert not list(node.folder.rglob("*gate*"))
        await node.stop()


async def test_bug_in_the_agent_is_named_as_the_cause(node):
    node.network.reserve = node.network.attach = AsyncMock(side_effect=TypeError("injected"))
    node.start()
    async with asyncio.timeout(50):
        assert "unexpected TypeError" in await node.kubelet.run_gate_pod()
