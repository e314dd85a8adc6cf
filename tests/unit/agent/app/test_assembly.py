"""Tests how the parts of the real agent are connected."""

import asyncio
from unittest.mock import AsyncMock, Mock

from edgekube.agent.app import assembly
from edgekube.config.membership import ClusterFacts, Membership
from edgekube.config.options import AgentOptions
from edgekube.lib.problems import Problems

FACTS = ClusterFacts(
    cluster="home",
    brokers=("mqtts://127.0.0.1:1",),
    cluster_dns="10.96.0.10",
    cluster_domain="cluster.local",
    cluster_cidr="10.244.0.0/16",
    service_cidr="10.96.0.0/16",
)


async def test_trial_requires_a_response_and_a_new_connection(tmp_path, monkeypatch):
    kubelet = Mock(wraps=assembly.KubeletAssembly)
    monkeypatch.setattr(assembly, "KubeletAssembly", kubelet)
    monkeypatch.setattr(assembly, "current_node_ips", AsyncMock(return_value=("127.0.0.1", "")))
    agent = await assembly.build_agent(
        AgentOptions(data_dir=tmp_path, run_dir=tmp_path / "run"),
        Membership("pi", FACTS),
        problems=Problems(),
        started=asyncio.Event(),
        stop=Mock(),
    )
    reaches_server = kubelet.call_args.kwargs["hooks"].reaches_server
    results = []
    for is_answered, can_reconnect in ((True, True), (True, False), (False, True)):
        monkeypatch.setattr(agent.link.requests, "is_answered", AsyncMock(return_value=is_answered))
        monkeypatch.setattr(agent.transport, "can_reconnect", AsyncMock(return_value=can_reconnect))
        results.append(await reaches_server())
    assert results == [True, False, False]


def test_only_a_node_with_a_websocket_has_its_label(tmp_path):
    for url in ("", "wss://hq"):
        options = AgentOptions(data_dir=tmp_path, run_dir=tmp_path / "run", websocket_url=url)
        config = assembly._kubelet_config(options, FACTS, "pi", ("127.0.0.1", ""))
        assert ("edgekube.io/websocket" in config.labels) == bool(url)
