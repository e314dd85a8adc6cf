"""The TCP ports on which every node itself listens.

A Service or a hostPort cannot use these ports on a node's IP addresses.
"""

SSH = 22
KUBELET = 10250
PROXY_HEALTH = 10256
NEIGHBORS = 8473
"""Nodes use this port to discover their neighbors (UDP) and to serve image layers to them (TCP)."""
VOLUME_COPIES = 8474
"""A node listens on this port only while it holds the standby copy of a volume."""
MACHINE_PORTS = frozenset({SSH, NEIGHBORS, VOLUME_COPIES, KUBELET, PROXY_HEALTH})
FORWARDING_SECONDS = 15.0
"""The time limit for opening the WebSocket behind a connection to a forwarded port."""
FORWARDED_API = 254
"""Leads to the API server on a node that uses a WebSocket. Only root can listen on such a low port."""
FORWARDED_BROKER = 255
"""Leads to the MQTT broker on a node that uses a WebSocket."""
DASHBOARD = 6446
"""The default port of the web dashboard. Only servers listen on it, and it receives passwords."""
DASHBOARD_BROKER = 6883
"""The default port of the MQTT broker for dashboards.

Only servers listen on it, and it receives passwords.
"""
ETCD = 2379
"""The default client port of etcd. Its members use the next port to communicate with each other."""
SERVER_PORTS = frozenset({DASHBOARD, DASHBOARD_BROKER, ETCD, ETCD + 1})
"""The default ports of a server, apart from those that nodes know because they connect to them."""


def forwarding_seconds(port: int) -> float:
    """Return the time that a client must add to its limit for a handshake with a server's port.

    A forwarded port accepts at once, so the name lookup and the proxies delay the handshake instead.
    """
    return FORWARDING_SECONDS if port in {FORWARDED_API, FORWARDED_BROKER} else 0.0
