"""Implement `edgekube admin secrets-encrypt`, which shows or rotates the keys that encrypt Secrets."""

import argparse
import json

from edgekube.cli.commands import Command
from edgekube.cli.output import add_output, print_records
from edgekube.cli.parsing import describe
from edgekube.cli.progress import Progress
from edgekube.cli.session import Session
from edgekube.config.paths import ENCRYPTION_PATH

SUBCOMMANDS = (
    Command("status", "list the keys that encrypt Secrets", aliases=("list",)),
    Command("rotate-keys", "encrypt all Secrets with a new key"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin secrets-encrypt`."""
    describe(
        parser,
        """
        The server always encrypts Secrets before it writes them to its disk.
        """,
        examples="""
        # Show the current key
        edgekube admin secrets-encrypt status
        """,
    )


def add_status(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin secrets-encrypt status`."""
    describe(
        parser,
        """
        The active key encrypts new Secrets.
        """,
        examples="""
        # List the keys
        edgekube admin secrets-encrypt status
        """,
    )
    add_output(parser)


def add_rotate_keys(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin secrets-encrypt rotate-keys`."""
    describe(
        parser,
        """
        The server erases the old key afterward. Existing snapshots still hold the Secrets and the keys from
        the time when they were saved.
        """,
        examples="""
        # Rotate the key
        edgekube admin secrets-encrypt rotate-keys
        """,
    )


def run_status(session: Session, options: argparse.Namespace) -> None:
    """List the encryption keys."""
    keys = session.get(ENCRYPTION_PATH)["keys"]
    items = [{"name": name, "type": "AES-GCM", "active": not number} for number, name in enumerate(keys)]
    print_records(options, items, empty="The server has no keys.")


def run_rotate_keys(session: Session, _options: argparse.Namespace) -> None:
    """Encrypt all Secrets with a new key."""
    with Progress("Encrypting the Secrets"):
        response = json.loads(session.client.request("POST", ENCRYPTION_PATH))
    print(f"{response['encrypted']} Secrets are encrypted with a new key. The old key has been erased.")
