"""Serves the API with the node `pi-1`, whose SSH streams are handled by the agent's real code.

The broker is in memory. The test provides the program that listens on the node's port.
"""

import asyncio
import contextlib
import os
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

from edgekube.agent.kubelet.ssh import serve_ssh
from edgekube.api.errors import StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.config.kubelet import KubeletConfig
from edgekube.protocol.base import ERROR
from tests.support.served_api import Cluster, add_node, serving
from tests.support.streaming_node import connected

EDGEKUBE = Path(sys.executable).with_name("edgekube")
NAME = "pi-1"


@dataclass
class Agent:
    config: KubeletConfig
    streams: int = 0
    """The number of streams that have reached the agent."""

    def configure(self, **settings):
        self.config = replace(self.config, **settings)

    async def serve(self, request, stream):
        self.streams += 1
        try:
            await serve_ssh(request, stream, config=self.config)
        except StatusError as error:
            await stream.send(ERROR, msgspec.json.encode(error.tree()))


@dataclass(frozen=True)
class SshNode:
    cluster: Cluster
    agent: Agent
    port: int

    @property
    def env(self):
        """The environment of a user whose kubeconfig names the cluster."""
        return {**os.environ, "HOME": str(self.cluster.folder), "KUBECONFIG": str(self.cluster.config)}


@contextlib.asynccontextmanager
async def ssh_node(schemas, folder, *, port, host_key_dir):
    """Yield an `SshNode` that allows `port`, and that reports the public keys in `host_key_dir`."""
    agent = Agent(KubeletConfig(node_name=NAME, node_ip="", data_dir=folder))
    agent.configure(ssh_ports=(port,), ssh_host_key_dir=host_key_dir)
    # The lambda lets a test replace `agent.serve`.
    async with (
        connected(lambda *arguments: agent.serve(*arguments)) as gateway,  # noqa: PLW0108
        serving(schemas, folder, gateway=gateway) as cluster,
    ):
        await add_node(cluster.client, NAME)
        labels = {"edgekube.io/ssh-port": str(port)}
        await cluster.client.patch(core.NODES, Key("", NAME), {"metadata": {"labels": labels}})
        yield SshNode(cluster, agent, port)


ED25519_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"


@pytest.fixture
async def echoing_node(schemas, tmp_path):
    """Yield an `SshNode` with one host key. The program on its port returns whatever it receives."""

    async def echo(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    (tmp_path / "ssh_host_ed25519_key.pub").write_text(f"{ED25519_KEY} root@pi-1\n")
    (tmp_path / "ssh_host_ed25519_key").write_text("private")
    with contextlib.closing(await asyncio.start_server(echo, "127.0.0.1", 0)) as server:
        port = server.sockets[0].getsockname()[1]
        async with ssh_node(schemas, tmp_path, port=port, host_key_dir=tmp_path) as node:
            yield node
