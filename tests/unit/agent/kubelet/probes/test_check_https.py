"""Test HTTPS probes against a server that closes the connection itself, and one without TLS."""

import asyncio
import ssl
from datetime import UTC, datetime

from edgekube.agent.kubelet.probes.check import ProbeTarget, check
from edgekube.api.types import core_v1
from edgekube.lib import pki
from edgekube.testing.runtime import FakeRuntime


async def test_https_probe_accepts_response_followed_by_immediate_close(tmp_path):
    now = datetime.now(UTC)
    pair = pki.issue(pki.new_authority("test", now), pki.Subject(name="pod", hosts=("pod",)), now)
    (tmp_path / "pod.pem").write_bytes(pair.certificate + pair.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pod.pem")
    ended = asyncio.Event()

    class Pod(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, _data):
            self.transport.write(b"HTTP/1.0 200 OK\r\n\r\n")
            self.transport.close()

        def connection_lost(self, _error):
            ended.set()

    async with await asyncio.get_running_loop().create_server(Pod, "127.0.0.1", 0, ssl=context) as server:
        action = core_v1.HTTPGetAction(port=server.sockets[0].getsockname()[1], scheme="HTTPS")
        target = ProbeTarget(container=core_v1.Container(name="main"), id="c1", address="127.0.0.1")
        found = await check(
            core_v1.Probe(http_get=action, timeout_seconds=30), target, FakeRuntime().sessions
        )
        await ended.wait()
    assert found.success


async def test_https_probe_of_a_plain_port_names_the_scheme():
    class Pod(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, _data):
            self.transport.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
            self.transport.close()

    async with await asyncio.get_running_loop().create_server(Pod, "127.0.0.1", 0) as server:
        action = core_v1.HTTPGetAction(port=server.sockets[0].getsockname()[1], scheme="HTTPS")
        target = ProbeTarget(container=core_v1.Container(name="main"), id="c1", address="127.0.0.1")
        found = await check(
            core_v1.Probe(http_get=action, timeout_seconds=30), target, FakeRuntime().sessions
        )
    assert not found.success
    assert found.output.endswith("the port does not use TLS, but the probe's scheme is HTTPS")
