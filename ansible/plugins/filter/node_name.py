"""A filter that derives a node name from a host's name in the inventory."""

import ipaddress
import re

DOCUMENTATION = """
name: node_name
short_description: Derive a node name from a host's name in the inventory
description:
  - The node name is the inventory name in lowercase. An address such as V(192.168.1.21) becomes
    V(node-192-168-1-21).
author: The edgekube authors
options:
  _input: {description: The variable C(inventory_hostname)., type: str, required: true}
"""
RETURN = """
_value: {description: The node name., type: str}
"""


def node_name(host):
    """Return the default node name for a host of the inventory."""
    try:
        return "node-" + re.sub(r"\W+", "-", str(ipaddress.ip_address(host))).strip("-")
    except ValueError:
        return host.lower()


class FilterModule:
    """edgekube.fleet.node_name."""

    def filters(self):
        """Return the filters by name."""
        return {"node_name": node_name}
