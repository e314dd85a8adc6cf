"""The `edgekube node` subcommands, which manage the cluster's nodes and prepare their SD cards.

`ssh` builds the OpenSSH options that run `proxy` as the ProxyCommand, and
`proxy` relays the connection through the API server's subresource `nodes/ssh`.
"""

import argparse

from edgekube.cli.commands import API, LINUX, NOTHING, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("list", "list the nodes with their usage, and the boards that wait to join", "node.list_nodes"),
    Command("approve", "allow waiting boards to join the cluster", "node.approve"),
    Command("deny", "reject the join requests of waiting boards", "node.approve", aliases=("reject",)),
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
    Command("upgrade", "install a new version or security updates on all nodes, in waves", "node.upgrade"),
    Command("config", "change the settings or a network profile of nodes, in waves", "node.config"),
    Command("reboot", "reboot a node", "node.reboot", aliases=("restart",)),
    Command("ssh", "log in to a node through its connection to the server", "node.ssh", API),
    Command("ssh-config", "print the settings for ssh, scp and rsync", "node.ssh", API),
    Command("proxy", "connect standard input and output to a node's SSH server", "node.proxy"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube node`."""
    describe(
        parser,
        """
        `prepare` and `try-boot` work on an SD card or on the board that runs the command. The others work on
        any computer that has a kubeconfig. To add a node, prepare its card or run `edgekube install` on it.
        """,
        examples="""
        # List the nodes, and the boards that wait for approval
        edgekube node list

        # Admit the board that shows this verification code
        edgekube node approve 7AYU-7XXK

        # Log in to a node, even if it is behind NAT
        edgekube node ssh pi@shop-17
        """,
    )
