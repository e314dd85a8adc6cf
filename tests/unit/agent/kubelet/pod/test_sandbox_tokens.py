"""Tests which pods wait for their token while the server starts. Time is virtual."""

import asyncio
from types import SimpleNamespace

import pytest

from edgekube.agent.kubelet.pod.sandbox import PodTokens
from edgekube.protocol.base import Disconnected
from tests.support.kubelet.kubelet_harness import make_pod

pytestmark = pytest.mark.looptime
VOLUMES = [{"name": "t", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]


@pytest.mark.parametrize(
    ("account", "expected_seconds", "gets_token"),
    [("operator", 60, True), ("operator", 10, False), ("default", 60, False)],
)
async def test_pod_with_its_own_account_waits_for_a_starting_server(account, expected_seconds, gets_token):
    now = asyncio.get_running_loop().time
    start = now()

    async def issue(*_):
        if now() < start + 20:
            raise Disconnected("pi")
        return "token", ""

    tokens = PodTokens(SimpleNamespace(service_account_token=issue), lambda: now() < start + expected_seconds)
    pod = make_pod({"serviceAccountName": account, "volumes": VOLUMES})
    assert await tokens.prefetch_again(pod) is gets_token
