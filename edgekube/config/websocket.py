"""The addresses that stand for the other end when a node connects through a WebSocket.

With `--server wss://...`, the agent forwards two loopback ports to the server, and uses them as its only
server. The certificates of every server are valid for 127.0.0.1. See `edgekube.protocol.websocket`.
"""

from ipaddress import IPv4Network

from edgekube.api.edge.reserved_ports import FORWARDED_API, FORWARDED_BROKER

FORWARDED_API_URL = f"https://127.0.0.1:{FORWARDED_API}"
FORWARDED_BROKER_URL = f"mqtts://127.0.0.1:{FORWARDED_BROKER}"
RELAYED_CIDR = IPv4Network("127.128.0.0/9")
"""The source addresses that a server sees for relayed clients. They count as public addresses."""


def is_websocket_url(server: object) -> bool:
    """Return whether a value of `--server` selects a WebSocket."""
    return str(server).startswith("wss://")


def with_configured_url(message: str, websocket_url: str) -> str:
    """Return a message with the node's wss:// URL, if it has one, in place of the forwarded port."""
    return message.replace(FORWARDED_API_URL, websocket_url) if websocket_url else message


def last_server(configured: str, saved: str) -> str:
    """Return the saved URL of the API server, unless `--server` has changed to or from a WebSocket."""
    return configured if FORWARDED_API_URL in {configured, saved} else saved
