"""Finds free TCP ports for programs that cannot report which port they bound."""

import socket


def free_port() -> int:
    """Return a TCP port that is free on all addresses, and that no other test will get for a minute.

    The function leaves a connection in the TIME-WAIT state on the port. The kernel then assigns the port only
    to a program that binds it by number.
    """
    # Some programs listen on all addresses, which fails if a connection uses the port on any of them.
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    with socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6) as listener:
        port = int(listener.getsockname()[1])
        with socket.create_connection(("127.0.0.1", port)):
            # The side that closes first enters TIME-WAIT.
            listener.accept()[0].close()
        return port
