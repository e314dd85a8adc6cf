"""Finds free TCP ports for programs that cannot report which port they bound."""

import socket


def free_port() -> int:
    """Return a TCP port on 127.0.0.1 that no other test will get within the next minute.

    The function leaves a connection in the TIME-WAIT state on the port. The kernel then assigns the port only
    to a program that binds it by number.
    """
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", 0))
        listener.listen(1)
        with socket.create_connection(listener.getsockname()):
            # The side that closes first enters TIME-WAIT.
            listener.accept()[0].close()
        return int(listener.getsockname()[1])
