"""Open the TCP sockets on which the API server and the relays for WebSockets listen."""

import os
import socket
from collections.abc import Iterable

from edgekube.config.options import ServerOptions
from edgekube.lib.net.hosts import socket_family

BACKLOG = 512
IP_FREEBIND = 15
"""The socket option IP_FREEBIND (see ip(7)).

It allows binding to an address that the machine does not have yet, such as one that DHCP assigns later.
"""


def listening_sockets(options: ServerOptions) -> list[socket.socket]:
    """Return the API server's listening sockets.

    A new socket is opened for each address in `options.bind`. If the parent process passed a listening socket
    as `options.listen_fd`, the result includes that socket too.

    Raises:
        OSError: An address cannot be bound. The error names the address and the port.
    """
    sockets = listen_on(options.bind, options.port)
    if options.listen_fd >= 0:
        # The original stays open, because the server needs it again when it restarts its components.
        os.set_inheritable(options.listen_fd, False)  # noqa: FBT003 - The function has no keyword arguments.
        inherited = socket.socket(fileno=os.dup(options.listen_fd))
        inherited.settimeout(0)
        sockets.insert(0, inherited)
    return sockets


def listen_on(addresses: Iterable[str], port: int) -> list[socket.socket]:
    """Return a non-blocking listening socket for each address. Raise OSError if one cannot be bound."""
    sockets: list[socket.socket] = []
    for address in addresses:
        family = socket_family(address)
        sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        try:
            sock.bind((address, port))
        except OSError as error:
            for each in (*sockets, sock):
                each.close()
            raise OSError(error.errno, error.strerror, f"{address} port {port}") from error
        sock.listen(BACKLOG)
        sockets.append(sock)
    for sock in sockets:
        # Child processes, especially the MQTT broker, must not inherit the socket. They could accept
        # connections on it, or keep it open after the server exits.
        sock.set_inheritable(False)
        sock.settimeout(0)
    return sockets
