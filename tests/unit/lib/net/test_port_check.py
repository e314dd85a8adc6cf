"""Tests the check of a TCP port."""

import socket

import pytest

from edgekube.lib.net.port_check import accepts_connections


async def test_connection_ends_with_a_reset_so_that_the_broker_logs_nothing():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        assert await accepts_connections(*address)
        with listener.accept()[0] as connection, pytest.raises(ConnectionResetError):
            connection.recv(1)
    assert not await accepts_connections(*address)
