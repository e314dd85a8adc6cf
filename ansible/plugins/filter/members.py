"""A filter that lists servers and agents, using the same group names as the k3s collections."""

DOCUMENTATION = """
name: members
short_description: List the servers or the agents of an inventory
description:
  - Servers are in the group C(server) or C(master), and agents are in C(agent) or C(node). A host in both is
    a server.
author: The edgekube authors
positional: role
options:
  _input: {description: The variable C(groups)., type: dict, required: true}
  role: {description: The kind of hosts to list., type: str, choices: [all, server, agent], default: all}
"""
RETURN = """
_value: {description: Host names in the order of the inventory., type: list}
"""


def members(groups, role="all"):
    """Return the hosts of a role."""
    servers = dict.fromkeys(host for name in ("server", "master") for host in groups.get(name, ()))
    nodes = dict.fromkeys(host for name in ("agent", "node") for host in groups.get(name, ()))
    agents = [host for host in nodes if host not in servers]
    return {"server": list(servers), "agent": agents, "all": [*servers, *agents]}[role]


class FilterModule:
    """edgekube.fleet.members."""

    def filters(self):
        """Return the filters by name."""
        return {"members": members}
