"""Decide which nodes are safe to add to an inventory.

A node chooses its own name and address, so a compromised node could impersonate another host.
"""

import ipaddress
import re
from collections import Counter

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
"""A node cannot set this label on itself, so the label can be trusted."""
SSH_PORT = "edgekube.io/ssh-port"
LOCAL_OR_ADDRESS = re.compile(r"localhost|[0-9.]+")


def address_of(node):
    """Return a node's first valid IP address, or None. Validation keeps arbitrary text from reaching SSH."""
    for entry in node.get("status", {}).get("addresses", ()):
        try:
            return str(ipaddress.ip_address(entry["address"].partition("%")[0]))
        except ValueError:
            continue
    return None


def conditions_of(node):
    """Return the status of each of a node's conditions, by type."""
    return {each["type"]: each["status"] for each in node["status"].get("conditions", ())}


def is_server(node):
    """Return whether a node runs on the same machine as a server."""
    return CONTROL_PLANE in node["metadata"].get("labels", {})


def tunnel_port(node):
    """Return the port that a node's agent offers for SSH, or None if it offers no valid port."""
    text = node["metadata"].get("labels", {}).get(SSH_PORT, "")
    return int(text) if re.fullmatch(r"[1-9][0-9]{0,4}", text) and int(text) < 1 << 16 else None


def skip_reasons(nodes, servers, *, reserved, tunneled=()):
    """Return the reason for skipping each unsafe node, by node name.

    Args:
        nodes: The Node objects of the cluster.
        servers: The IP addresses of the servers.
        reserved: The names of the inventory's groups, and of its hosts that are not in the cluster.
        tunneled: The names of the nodes that are reached through their agents. Their addresses do not matter.
    """
    claimed = Counter(map(address_of, nodes))
    found = {}
    for node in nodes:
        name = node["metadata"]["name"]
        address = address_of(node)
        if address is None and name not in tunneled:
            found[name] = "it has reported no address"
        elif is_server(node):
            continue
        elif name in reserved or LOCAL_OR_ADDRESS.fullmatch(name):
            # `hosts: server` or `delegate_to: localhost` would select this node and send it secrets.
            found[name] = "its name would be confused with a group or another host"
        elif name in tunneled:
            continue
        elif address in servers or claimed[address] > 1:
            found[name] = f"another machine also has the address {address}"
        elif _is_local(ipaddress.ip_address(address)):
            found[name] = f"its address {address} is not a LAN address"
    return found


def _is_local(address):
    return address.is_loopback or address.is_unspecified or getattr(address, "ipv4_mapped", None)
