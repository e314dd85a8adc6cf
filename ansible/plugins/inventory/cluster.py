"""An inventory plugin that lists the nodes of a cluster."""

import ipaddress
import json
import subprocess

from ansible.errors import AnsibleParserError
from ansible.utils.unsafe_proxy import wrap_var

from ansible.plugins.inventory import BaseInventoryPlugin, Constructable

from ..plugin_utils.node_claims import address_of, is_server, skip_reasons

DOCUMENTATION = """
name: cluster
short_description: The nodes of an edgekube cluster
description:
  - Reads a file whose name ends with C(edgekube.yml) or C(edgekube.yaml), and queries the cluster with
    C(edgekube get).
  - Creates the groups C(server) and C(agent) as children of C(k3s_cluster), and the groups C(ready) and
    C(not_ready).
  - Hosts have C(ansible_host), C(edgekube_labels), C(edgekube_conditions) and C(edgekube_node_info).
  - Skips a node with a warning if it reports another machine's address, if it has the name of a group or of
    a host outside the cluster, or if its labels would put it into the group C(server) or C(master).
  - A host that an earlier inventory source defines keeps its address.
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
        subsets = self._get("/api/v1/namespaces/default/endpoints/kubernetes").get("subsets", ())
        addresses = [address["ip"] for subset in subsets for address in subset.get("addresses", ())]
        servers = {str(ipaddress.ip_address(address)) for address in addresses}
        nodes = self._get("/api/v1/nodes")["items"]
        others = [name for name in inventory.hosts if not self._groups_of(name) & MEMBER_GROUPS]
        reserved = {*inventory.groups, *self.get_option("groups"), *others}
        skipped = skip_reasons(nodes, servers, reserved=reserved)
        for name, why in skipped.items():
            self.display.warning(f"node {name} is skipped: {why}")
        nodes = [node for node in nodes if node["metadata"]["name"] not in skipped]
        for node in nodes:
            self._add_node(node, "server" if is_server(node) else "agent")
        for address in sorted(servers - set(map(address_of, nodes))):
            self._add(address, "server", variables={"ansible_host": address})

    def _add_node(self, node, group):
        name = node["metadata"]["name"]
        status = node["status"]
        conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
        variables = {
            "ansible_host": address_of(node),
            "edgekube_labels": node["metadata"].get("labels", {}),
            "edgekube_conditions": conditions,
            "edgekube_node_info": status.get("nodeInfo", {}),
        }
        may_be_server = group == "server"
        if name in self.inventory.hosts:
            del variables["ansible_host"]
            may_be_server = may_be_server or self._groups_of(name) & SERVER_GROUPS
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
        flags = [
            f"--{name}={value}" for name in ("kubeconfig", "context") if (value := self.get_option(name))
        ]
        command = [self.get_option("program"), "get", "--raw", path, *flags]
        try:
            result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - the user configures the command
        except OSError as error:
            raise AnsibleParserError(
                f"{command[0]}: {error.strerror}. Install edgekube on this computer"
            ) from error
        if result.returncode:
            raise AnsibleParserError(result.stderr.strip())
        return json.loads(result.stdout)
