"""Tests which clients can reach the kubelet port, and what happens if the port is in use."""

import asyncio
import socket

import msgspec
import pytest

from edgekube.agent.app.kubelet_api import activation
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.problems import Problems
from tests.support.waiting import until


@pytest.mark.attack("LAN host", "makes a node start the process behind its kubelet port")
def test_only_pods_nodes_and_allowed_cidrs_may_connect(caplog):
    status = {"addresses": [{"type": "InternalIP", "address": "192.168.1.2"}]}
    nodes = [msgspec.convert({"metadata": {"name": "pi"}, "status": status}, core_v1.Node)]
    sources = activation.AllowedSources(("10.42.0.0/16", "", "fd00:42::/56"), nodes)
    allowed = ("::ffff:10.42.3.4", "fd00:42::9", "::ffff:192.168.1.2", "127.0.0.1", "::1")
    assert all(map(sources.allows, allowed))
    assert not any(map(sources.allows, ("::ffff:192.168.1.3", "192.168.1.3", "fd00:43::9")))
    assert caplog.text.count("kubelet-allow-cidr=192.168.1.3/32") == 1


async def test_busy_port_is_a_problem_until_it_becomes_free(tmp_path, monkeypatch):
    monkeypatch.setattr(activation, "BIND_RETRY_SECONDS", 0.01)
    problems = Problems()
    with socket.create_server(("127.0.0.1", 0)) as other:
        config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path, port=other.getsockname()[1])
        port = activation.KubeletPort(
            config, None, sources=activation.AllowedSources((), ()), problems=problems
        )
        task = asyncio.create_task(port.run())
        await until(lambda: problems.current)
        assert "Address already in use" in problems.current[0].message
    await until(lambda: not problems.current)
    await cancel_and_wait(task)
