"""The `edgekube node` subcommands, which reach the SSH server of a node through the agent's connection.

OpenSSH performs the login. `ssh` builds the OpenSSH options that run `proxy` as the ProxyCommand, and `proxy`
relays the connection through the API server's subresource `nodes/ssh`. Read `proxy` first.
"""

import argparse

from edgekube.cli.parsing import describe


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
