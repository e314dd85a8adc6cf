"""Tests the management of TCP keepalive on another process's connections.

The test process plays the role of the other process.
"""

import os
import select
import socket
import subprocess

import pytest

from edgekube.lib.net.tcp_keepalive import enable_in_child, parse_tcp_info, review_in_child

pytestmark = pytest.mark.root


@pytest.fixture
def accepted(namespace):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with socket.create_server(("127.0.0.1", 7)) as listener:
        enable_in_child(os.getpid(), 7, silence_seconds=600)
        with socket.create_connection(("127.0.0.1", 7)), listener.accept()[0] as connection:
            yield connection


def test_tcp_keepalive_is_disabled_only_for_connections_that_have_been_idle_long_enough(accepted):
    for quiet_seconds, is_probed in ((600, 1), (0, 0)):
        review_in_child(os.getpid(), 7, silence_seconds=0, quiet_seconds=quiet_seconds)
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == is_probed


def test_tcp_keepalive_check_closes_a_connection_whose_peer_stops_acknowledging_data(accepted):
    subprocess.run(
        ["nft", "add table ip t; add chain ip t c { type filter hook input priority 0; policy drop; }"],
        check=True,
    )
    accepted.send(b"news")
    for _ in range(400):
        review_in_child(os.getpid(), 7, silence_seconds=0, quiet_seconds=600)
        if select.select([accepted], [], [], 0.05)[0]:
            break
    assert accepted.recv(1, socket.MSG_DONTWAIT) == b""


def test_truncated_tcp_info_from_an_emulator_raises_os_error(accepted):
    with pytest.raises(OSError, match="expected 60 bytes, got 4"):
        parse_tcp_info(accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4))
