"""Implement `edgekube agent`, which runs the node agent in the foreground."""

import argparse

from edgekube.cli.machine.host import (
    add_settings,
    given_settings,
    need_root,
    permanent_imports,
    start_logging,
)
from edgekube.cli.parsing import describe
from edgekube.config.settings.agent import TABLE, options_of
from edgekube.host.network.netlink.lean_pyroute2 import load_lean_pyroute2


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The agent joins a cluster, runs this machine's pods, and provides their network, Services and DNS.
        It needs root, and runs until it receives SIGTERM. Most options have the same names as those of the
        kubelet.

        To run the agent as a service, pass the same options to `edgekube install agent`.
        """,
        examples="""
        # Join a cluster
        sudo edgekube agent --server https://192.168.1.10:6443 --token-file token

        # Find the server on the LAN, and label the node
        sudo edgekube agent --token-file token --node-labels site=barn
        """,
    )
    add_settings(parser, TABLE)


def run(options: argparse.Namespace) -> int:
    """Run the agent until it receives SIGTERM."""
    with permanent_imports():
        load_lean_pyroute2()
        from edgekube.agent.app import main as agent  # noqa: PLC0415

    need_root("agent")
    start_logging(verbose=options.verbose)
    return agent.run(options_of(given_settings(options, TABLE)))
