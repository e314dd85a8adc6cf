"""Tests for the kernel's limit on connections from one host to a port."""

import contextlib
import socket
import subprocess

import pytest

from edgekube.host.network.nftables import connection_limit

pytestmark = pytest.mark.root
PORT = 18883
LIMIT = 3


@pytest.fixture
def connect():
    """Provide a function that opens a connection and keeps it open, or returns None on a timeout."""
    with contextlib.ExitStack() as stack:

        def connect(host, source, *, seconds=60):
            client = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
            client.settimeout(seconds)
            client.bind((source, 0))
            try:
                client.connect((host, PORT))
            except TimeoutError:
                client.close()
                return None
            return client

        yield connect


@pytest.mark.parametrize(("host", "other_host"), [("127.0.0.1", "127.0.0.2"), ("::1", "fd00:1::1")])
@pytest.mark.usefixtures("namespace")
def test_per_host_tcp_connection_limit_blocks_only_the_host_that_reached_it(connect, host, other_host):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    if ":" in other_host:
        subprocess.run(["ip", "address", "add", other_host, "dev", "lo", "nodad"], check=True)
    connection_limit.program(PORT, LIMIT)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, PORT), family=family, backlog=20) as server:
        held = [connect(host, host) for _ in range(LIMIT)]
        assert all(held)
        # Closing a connection makes room for one more.
        held[0].close()
        server.accept()[0].close()
        assert connect(host, host)
        assert connect(host, host, seconds=0.2) is None
        assert connect(host, other_host)
        connection_limit.clear(PORT)
        assert all(connect(host, host) for _ in range(LIMIT))
    tables = subprocess.run(["nft", "list", "tables"], check=True, capture_output=True, text=True)
    assert "edgekube" not in tables.stdout


@pytest.mark.usefixtures("namespace")
def test_connections_to_one_address_of_a_server_do_not_block_its_other_addresses(connect):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    connection_limit.program(PORT, LIMIT)
    with socket.create_server(("", PORT), backlog=20):
        assert all(connect("127.0.0.2", "127.0.0.1") for _ in range(LIMIT))
        assert connect("127.0.0.2", "127.0.0.1", seconds=0.2) is None
        assert connect("127.0.0.3", "127.0.0.1", seconds=5)


@pytest.mark.usefixtures("namespace")
def test_connection_limit_returns_after_a_flush_and_is_otherwise_not_rewritten():
    def ruleset() -> str:
        return subprocess.check_output(["nft", "--handle", "list", "ruleset"], text=True)

    connection_limit.program(PORT, LIMIT)
    before = ruleset()
    connection_limit.ensure(PORT, LIMIT)
    assert ruleset() == before
    subprocess.run(["nft", "flush", "ruleset"], check=True)
    connection_limit.ensure(PORT, LIMIT)
    assert ruleset().count(f"dport {PORT}") == 2
