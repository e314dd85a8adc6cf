"""Ports for programs that cannot be asked which one they got."""

import socket


def free_port() -> int:
    """
    Return a TCP port of 127.0.0.1 that no other test is given within a minute.

    A closed connection is left on it (TIME-WAIT): the kernel then gives it to those only who ask for it by number.
    """
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", 0))
        listener.listen(1)
        with socket.create_connection(listener.getsockname()):
            # Who closes first keeps the port waiting.
            listener.accept()[0].close()
        return int(listener.getsockname()[1])
