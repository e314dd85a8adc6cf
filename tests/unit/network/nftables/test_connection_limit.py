"""Connections of one machine to a port, counted by the kernel."""

import contextlib
import socket
import subprocess

import pytest

from edgekube.network.nftables import connection_limit

pytestmark = pytest.mark.root
PORT = 18883
LIMIT = 3


@pytest.fixture
def connect():
    """Return a function that connects and keeps the connection, or returns None when it is not let in."""
    with contextlib.ExitStack() as stack:

        def connect(host, source):
            made = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
            made.settimeout(0.2)
            made.bind((source, 0))
            try:
                made.connect((host, PORT))
            except TimeoutError:
                made.close()
                return None
            return made

        yield connect


@pytest.mark.parametrize(("host", "others"), [("127.0.0.1", "127.0.0.2"), ("::1", "fd00:1::1")])
@pytest.mark.usefixtures("namespace")
def test_who_has_many_connections_gets_no_more_and_others_do(connect, host, others):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    if ":" in others:
        subprocess.run(["ip", "address", "add", others, "dev", "lo", "nodad"], check=True)
    connection_limit.program(PORT, LIMIT)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, PORT), family=family, backlog=20) as server:
        held = [connect(host, host) for _ in range(LIMIT)]
        assert all(held)
        # A connection that ended makes room for one.
        held[0].close()
        server.accept()[0].close()
        assert connect(host, host)
        assert connect(host, host) is None
        assert connect(host, others)
        connection_limit.clear(PORT)
        assert all(connect(host, host) for _ in range(LIMIT))
    tables = subprocess.run(["nft", "list", "tables"], check=True, capture_output=True, text=True)
    assert "edgekube" not in tables.stdout
