"""Tests that a canceled start leaves no listening socket."""

import asyncio
import socket

import pytest

from edgekube.lib.net.servers import start_server, start_unix_server
from tests.support.ports import free_port


def close_connection(_reader, writer):
    writer.close()


async def cancel_after(steps, starting):
    task = asyncio.create_task(starting)
    for _ in range(steps):
        await asyncio.sleep(0)
    if task.cancel():
        await asyncio.wait([task])
    else:
        task.result().close()


@pytest.mark.parametrize("steps", range(1, 8))
async def test_canceled_start_frees_the_tcp_port(steps):
    port = free_port()
    await cancel_after(steps, start_server(close_connection, "127.0.0.1", port=port))
    with socket.socket() as client, pytest.raises(ConnectionRefusedError):
        client.connect(("127.0.0.1", port))


@pytest.mark.parametrize("steps", range(1, 4))
async def test_canceled_start_closes_the_unix_socket(steps, tmp_path):
    await cancel_after(steps, start_unix_server(close_connection, tmp_path / "s"))
    with socket.socket(socket.AF_UNIX) as client, pytest.raises((ConnectionRefusedError, FileNotFoundError)):
        client.connect(str(tmp_path / "s"))
