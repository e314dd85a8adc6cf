"""The `edgekube admin` subcommands, for maintenance that is rarely needed. Each has its own module."""

import argparse

from edgekube.cli.commands import LINUX, NOTHING, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command(
        "certificate",
        "check or rotate the certificates and CAs, for example after the theft of a server",
        "admin.certificate",
    ),
    Command(
        "secrets-encrypt",
        "show or rotate the key that encrypts Secrets on the server's disk",
        "admin.secrets_encrypt",
    ),
    Command("etcd", "list or remove the etcd members of a cluster with several servers", "admin.etcd"),
    Command(
        "store",
        "move a stopped server's state between the embedded store and etcd",
        "admin.store",
        needs=LINUX,
    ),
    Command(
        "bundle",
        "collect packages and images for installing boards without internet access",
        "admin.bundle",
        needs=NOTHING,
    ),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin`."""
    describe(
        parser,
        """
        A healthy cluster needs none of these commands. For example, it renews its certificates by itself.
        """,
        examples="""
        # Show when the certificates expire
        edgekube admin certificate check

        # Show the health of the servers
        edgekube admin etcd list
        """,
    )
