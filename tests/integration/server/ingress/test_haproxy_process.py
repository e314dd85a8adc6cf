"""Tests the handling of responses from HAProxy's admin socket."""

import asyncio
from contextlib import closing, suppress

import pytest

from edgekube.lib.process import liveness
from edgekube.lib.process.children import Program, ProgramHung, running
from edgekube.server.ingress import haproxy_process
from edgekube.server.ingress.haproxy import ADMIN_SOCKET, ProxyOptions
from edgekube.server.ingress.haproxy_process import HaProxy


async def test_oversized_response_from_the_admin_socket_is_rejected(tmp_path):
    async def respond(reader, writer):
        with closing(writer), suppress(ConnectionError):
            writer.write(b"x" * int(await reader.readline()))
            await writer.drain()

    path = tmp_path / ADMIN_SOCKET
    path.parent.mkdir()
    proxy = HaProxy(ProxyOptions(directory=tmp_path))
    async with await asyncio.start_unix_server(respond, path):
        assert await proxy._admin_command("5000") == "x" * 5000
        assert (await proxy._admin_command("1000000"))[:100].endswith("is too large")


async def test_haproxy_is_killed_only_when_its_admin_socket_stops_responding(tmp_path, monkeypatch):
    probes = []

    def respond_three_times(_reader, writer):
        probes.append(writer)
        if len(probes) <= 3:
            writer.close()

    monkeypatch.setattr(liveness, "SAMPLE_SECONDS", 0.001)
    monkeypatch.setattr(haproxy_process, "running", lambda _program: running(Program(("sleep", "5"))))
    path = tmp_path / ADMIN_SOCKET
    path.parent.mkdir()
    async with await asyncio.start_unix_server(respond_three_times, path):
        with pytest.raises(ProgramHung):
            await HaProxy(ProxyOptions(directory=tmp_path))._run_once()
        probes[-1].close()
    assert len(probes) == 4
