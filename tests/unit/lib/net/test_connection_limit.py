"""Tests what a connection limit remembers."""

import socket

from edgekube.lib.net.connection_limit import FairConnectionLimit


def test_closed_connections_are_forgotten_long_before_the_limit_is_reached():
    limit = FairConnectionLimit(16_384)
    with socket.socket() as lasting:
        limit.add("ann", "lasting", lasting)
        for port in range(1000):
            with socket.socket() as brief:
                limit.add("ann", port, brief)
        assert len(limit) < 100
        assert limit.sockets() == [lasting]
