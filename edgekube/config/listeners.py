"""Open the listening sockets that a server's options describe."""

import socket

from edgekube.config.options import ServerOptions
from edgekube.lib.net.hosts import socket_family

BACKLOG = 512
FREEBIND = 15
"""IP_FREEBIND (ip(7)): an address that comes later, e.g. by DHCP, may be bound now."""


def listening_sockets(options: ServerOptions) -> list[socket.socket]:
    """Return the inherited listening socket, if any, and one for each address to bind."""
    sockets = [socket.socket(fileno=options.listen_fd)] if options.listen_fd >= 0 else []
    for address in options.bind:
        family = socket_family(address)
        sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, FREEBIND, 1)
        try:
            sock.bind((address, options.port))
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"{address} port {options.port}") from error
        sock.listen(BACKLOG)
        sockets.append(sock)
    for sock in sockets:
        # No child, the broker least of all, may keep it open after us, or accept on it.
        sock.set_inheritable(False)
        sock.settimeout(0)
    return sockets
