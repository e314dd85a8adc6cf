"""Helpers for tests that query a node's DNS server."""

from random import SystemRandom

PORT = 5301


def loopback() -> str:
    """Return a random loopback address, so that parallel tests do not collide."""
    randint = SystemRandom().randint
    return f"127.{randint(1, 254)}.{randint(0, 254)}.{randint(1, 254)}"
