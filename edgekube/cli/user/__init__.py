"""The `edgekube user` subcommands. `access` manages users, and `kubeconfig` exports the admin's access."""

import argparse

from edgekube.cli.commands import NOTHING, Command
from edgekube.cli.parsing import describe

SUBCOMMANDS = (
    Command("add", "create a user and write a kubeconfig for that user", "user.access"),
    Command("list", "list the users and their roles", "user.access"),
    Command("remove", "end a user's access", "user.access"),
    Command(
        "kubeconfig",
        "print this machine's admin kubeconfig, or merge it into yours",
        "user.kubeconfig",
        needs=NOTHING,
    ),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube user`."""
    describe(
        parser,
        """
        Each user gets a kubeconfig with one role, which you can revoke at any time. Do not share the admin
        kubeconfig instead, because it cannot be revoked on its own.
        """,
        examples="""
        # Let a colleague deploy to one namespace
        edgekube user add alice --role edit --namespace shop

        # End that access
        edgekube user remove alice
        """,
    )
