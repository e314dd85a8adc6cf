"""Implement `edgekube version`, which prints the versions of edgekube and the server.

If kubectl is installed, edgekube's version is followed by the output of `kubectl version`.
"""

import argparse

from edgekube import __version__
from edgekube.cli.parsing import describe
from edgekube.cli.session import open_session


def add(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of the built-in command to `parser`."""
    describe(
        parser,
        """
        The server's version is the Kubernetes version that it serves.
        """,
        examples="""
        # Print both versions
        edgekube version

        # Print only the version of this program
        edgekube version --client
        """,
    )
    parser.add_argument(
        "--client", action="store_true", help="print only the client version, without contacting the server"
    )


def run(options: argparse.Namespace) -> None:
    """Print the versions of edgekube and of the server. This runs when kubectl is not installed."""
    print(f"edgekube Version: {__version__}", flush=True)
    if not options.client:
        with open_session(options) as session:
            print(f"Server Version: {session.get('/version')['gitVersion']}")
