"""Which nodes may be hosts of an inventory: a board chooses its name and its address itself."""

import ipaddress
import re
from collections import Counter

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
"""A label that no board can give itself."""
LOCAL_OR_ADDRESS = re.compile(r"localhost|[0-9.]+")


def address_of(node):
    """Return a node's first IP address, None if it has none. The board wrote it: nothing else may reach ssh."""
    for entry in node.get("status", {}).get("addresses", ()):
        try:
            return str(ipaddress.ip_address(entry["address"].partition("%")[0]))
        except ValueError:
            continue
    return None


def is_server(node):
    """Tell whether a node runs on a server's machine."""
    return CONTROL_PLANE in node["metadata"].get("labels", {})


def objections(nodes, servers, *, groups):
    """Return why nodes are left out, by name; `servers` are addresses, `groups` names."""
    claimed = Counter(map(address_of, nodes))
    found = {}
    for node in nodes:
        name, address = node["metadata"]["name"], address_of(node)
        if address is None:
            found[name] = "it has reported no address"
        elif is_server(node):
            continue
        elif name in groups or LOCAL_OR_ADDRESS.fullmatch(name):
            # `hosts: server` and `delegate_to: localhost` would mean this board, which then gets their secrets.
            found[name] = "its name means other machines in a play"
        elif address in servers or claimed[address] > 1:
            found[name] = f"another machine has its address {address}, too"
        elif _is_local(ipaddress.ip_address(address)):
            found[name] = f"its address {address} is not of a LAN"
    return found


def _is_local(address):
    return address.is_loopback or address.is_unspecified or getattr(address, "ipv4_mapped", None)
