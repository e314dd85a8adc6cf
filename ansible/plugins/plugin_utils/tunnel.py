"""Build the host variables with which Ansible reaches a node through its agent's connection to the server."""

import hashlib
import shlex

from .node_claims import address_of, conditions_of, tunnel_port

RECONNECT_SECONDS = 45
"""The time for which a new SSH connection waits for a node, for example after a restart of the server."""
LOGIN_SECONDS = 30


class Tunnel:
    """Takes the OpenSSH options for one cluster from `edgekube node ssh-config`.

    Args:
        run: Runs edgekube with the given arguments, and returns its output.
        cluster: A text that identifies the cluster.
    """

    def __init__(self, run, *, cluster):
        self._run = run
        # Ansible shares one SSH connection among all hosts with the same `ansible_host`. IP addresses repeat
        # at different sites, and node names repeat in different clusters.
        self._suffix = f".{hashlib.sha256(cluster.encode()).hexdigest()[:8]}.edgekube"
        self._arguments = {}

    def variables(self, node):
        """Return the connection variables of a node. A connection waits only for a node that is Ready."""
        wait = RECONNECT_SECONDS if conditions_of(node).get("Ready") == "True" else 0
        name = node["metadata"]["name"]
        return {
            "ansible_host": name + self._suffix,
            "ansible_port": tunnel_port(node),
            "ansible_ssh_common_args": self._ssh_arguments(wait),
            "ansible_ssh_host_key_checking": True,
            "ansible_ssh_timeout": wait + LOGIN_SECONDS,
            "edgekube_address": address_of(node) or name,
            "edgekube_tunnel": True,
        }

    def _ssh_arguments(self, wait):
        if wait not in self._arguments:
            block = self._run("node", "ssh-config", f"--suffix={self._suffix}", f"--wait={wait}s")
            options = (line.strip().replace(" ", "=", 1) for line in block.splitlines()[1:])
            self._arguments[wait] = shlex.join(word for option in options for word in ("-o", option))
        return self._arguments[wait]
