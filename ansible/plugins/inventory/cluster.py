"""An inventory plugin that lists the nodes of a cluster."""

import ipaddress
import json
import subprocess

from ansible.errors import AnsibleParserError
from ansible.utils.unsafe_proxy import wrap_var

from ansible.plugins.inventory import BaseInventoryPlugin, Constructable

from ..plugin_utils.node_claims import address_of, conditions_of, is_server, skip_reasons, tunnel_port
from ..plugin_utils.tunnel import Tunnel

DOCUMENTATION = """
name: cluster
short_description: The nodes of an edgekube cluster
description:
  - Reads a file whose name ends with C(edgekube.yml) or C(edgekube.yaml), and queries the cluster with
    C(edgekube get).
  - Creates the groups C(server) and C(agent) as children of C(k3s_cluster), and the groups C(ready) and
    C(not_ready).
  - Hosts have C(ansible_host), C(edgekube_labels), C(edgekube_conditions) and C(edgekube_node_info).
  - Reaches nodes through their agents' connections to the server, so they may be behind NAT. Such a host has
    C(edgekube_tunnel), and its IP address is in C(edgekube_address).
  - Skips a node with a warning if it reports another machine's address, if it has the name of a group or of
    a host outside the cluster, or if its labels would put it into the group C(server) or C(master).
  - A host that an earlier inventory source defines keeps its address, and is reached directly.
author: The edgekube authors
extends_documentation_fragment: ansible.builtin.constructed
options:
  plugin:
    description: Identifies the file as a source for this plugin.
    required: true
    choices: [edgekube.fleet.cluster]
  kubeconfig: {description: The kubeconfig file. The default is the one that kubectl uses., type: path}
  context: {description: The kubeconfig context. The default is the current one., type: str}
  program: {description: The edgekube program., type: str, default: edgekube}
  tunnel:
    description:
      - The nodes to reach through their agents. V(agents) excludes the nodes that run on a server.
      - A node whose C(--ssh-ports) allows no port is always reached directly.
    type: str
    choices: [agents, all, none]
    default: agents
"""
EXAMPLES = """
plugin: edgekube.fleet.cluster
context: edgekube
compose:
  ansible_user: "'pi'"
keyed_groups:
  - {key: edgekube_labels.room, prefix: room}
groups:
  weak_power: edgekube_conditions.UnderVoltage == "True"
"""

SERVER_GROUPS = {"server", "master"}
MEMBER_GROUPS = {*SERVER_GROUPS, "agent", "node"}


class InventoryModule(BaseInventoryPlugin, Constructable):
    """edgekube.fleet.cluster."""

    NAME = "edgekube.fleet.cluster"

    def verify_file(self, path):
        """Return whether the file is a source for this plugin."""
        return super().verify_file(path) and path.endswith(("edgekube.yml", "edgekube.yaml"))

    def parse(self, inventory, loader, path, cache=True):  # noqa: FBT002 - Ansible's signature
        """Add the cluster's machines to the inventory."""
        super().parse(inventory, loader, path, cache)
        self._read_config_data(path)
        for group in ("k3s_cluster", "server", "agent", "ready", "not_ready"):
            inventory.add_group(group)
        for group in ("server", "agent"):
            inventory.add_child("k3s_cluster", group)
        endpoints = self._get("/api/v1/namespaces/default/endpoints/kubernetes")
        subsets = endpoints.get("subsets", ())
        addresses = [address["ip"] for subset in subsets for address in subset.get("addresses", ())]
        servers = {str(ipaddress.ip_address(address)) for address in addresses}
        nodes = self._get("/api/v1/nodes")["items"]
        others = [name for name in inventory.hosts if not self._groups_of(name) & MEMBER_GROUPS]
        reserved = {*inventory.groups, *self.get_option("groups"), *others}
        tunneled = {node["metadata"]["name"] for node in nodes if self._uses_tunnel(node)}
        skipped = skip_reasons(nodes, servers, reserved=reserved, tunneled=tunneled)
        for name, why in skipped.items():
            self.display.warning(f"node {name} is skipped: {why}")
        nodes = [node for node in nodes if node["metadata"]["name"] not in skipped]
        tunnel = Tunnel(self._run, cluster=endpoints.get("metadata", {}).get("uid", ""))
        for node in nodes:
            is_tunneled = node["metadata"]["name"] in tunneled
            connection = tunnel.variables(node) if is_tunneled else {"ansible_host": address_of(node)}
            self._add_node(node, "server" if is_server(node) else "agent", connection=connection)
        for address in sorted(servers - set(map(address_of, filter(is_server, nodes)))):
            self._add(address, "server", variables={"ansible_host": address, "edgekube_keep_settings": True})
        if tunneled:
            # A server that lost a name from its certificate would disconnect every remote site.
            inventory.set_variable("server", "edgekube_keep_settings", value=True)

    def _uses_tunnel(self, node):
        mode = self.get_option("tunnel")
        is_selected = mode == "all" or (mode == "agents" and not is_server(node))
        return is_selected and tunnel_port(node) and node["metadata"]["name"] not in self.inventory.hosts

    def _add_node(self, node, group, *, connection):
        name = node["metadata"]["name"]
        status = node["status"]
        conditions = conditions_of(node)
        variables = {
            "edgekube_labels": node["metadata"].get("labels", {}),
            "edgekube_conditions": conditions,
            "edgekube_node_info": status.get("nodeInfo", {}),
        }
        may_be_server = group == "server"
        if name in self.inventory.hosts:
            may_be_server = may_be_server or self._groups_of(name) & SERVER_GROUPS
        else:
            variables |= {**connection, "edgekube_keep_settings": True}
        self._add(name, group, variables=wrap_var(variables))
        self.inventory.add_host(name, "ready" if conditions.get("Ready") == "True" else "not_ready")
        # A node chooses its own labels, and a host in these groups receives all keys of the cluster.
        if not may_be_server and self._groups_of(name) & SERVER_GROUPS:
            self.display.warning(f"node {name} is skipped: its labels would make it a server")
            self.inventory.remove_host(self.inventory.hosts[name])

    def _groups_of(self, name):
        groups = self.inventory.hosts[name].get_groups()
        return {each.name for group in groups for each in (group, *group.get_ancestors())}

    def _add(self, name, group, *, variables):
        self.inventory.add_host(name, group)
        for key, value in variables.items():
            self.inventory.set_variable(name, key, value)
        strict = self.get_option("strict")
        self._set_composite_vars(self.get_option("compose"), variables, name, strict=strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, name, strict=strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, name, strict=strict)

    def _get(self, path):
        return json.loads(self._run("get", "--raw", path))

    def _run(self, *words):
        flags = [
            f"--{name}={value}" for name in ("kubeconfig", "context") if (value := self.get_option(name))
        ]
        command = [self.get_option("program"), *words, *flags]
        try:
            result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - the user configures the command
        except OSError as error:
            raise AnsibleParserError(
                f"{command[0]}: {error.strerror}. Install edgekube on this computer"
            ) from error
        if result.returncode:
            raise AnsibleParserError(result.stderr.strip())
        return result.stdout
