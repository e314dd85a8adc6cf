"""The `edgekube node` subcommands, which reach the SSH server of a node through the agent's connection.

OpenSSH performs the login. `ssh` builds the OpenSSH options that run `proxy` as the ProxyCommand, and `proxy`
relays the connection through the API server's subresource `nodes/ssh`. Read `proxy` first.
"""

import argparse

from edgekube.cli.commands import LINUX, NOTHING, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("list", "list the cluster's boards and the boards that wait for approval", "node.list_nodes"),
    Command("approve", "allow waiting boards to join the cluster", "node.approve"),
    Command("deny", "reject the join requests of waiting boards", "node.deny", aliases=("reject",)),
    Command("remove", "remove boards from the cluster and revoke their certificates", "node.remove"),
    Command(
        "prepare",
        "prepare a flashed SD card, or this running board, to be a node",
        "node.prepare",
        needs=NOTHING,
    ),
    Command(
        "try-boot",
        "boot a new kernel or system once, and keep it if the node is healthy",
        "node.try_boot",
        needs=LINUX,
    ),
    Command("ssh", "log in to a node through its connection to the server", "node.ssh"),
    Command("ssh-config", "print the settings for ssh, scp and rsync", "node.ssh"),
    Command("proxy", "connect standard input and output to a node's SSH server", "node.proxy"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube node`."""
    describe(
        parser,
        """
        These commands use the connection that the node's agent already has to the server, so the node needs
        no open port. You need the ClusterRole `edgekube:node-ssh` or `cluster-admin`, and an account on the
        node.
        """,
        examples="""
        # Log in to a node
        edgekube node ssh pi@shop-17

        # Print the settings that let ssh, scp and rsync reach shop-17.edgekube
        edgekube node ssh-config
        """,
    )
