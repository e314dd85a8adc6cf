"""Implement `edgekube secrets-encrypt`, which shows or rotates the keys that encrypt Secrets."""

import argparse
import json

from edgekube.cli.output import print_table
from edgekube.cli.session import open_server_session
from edgekube.config.paths import ENCRYPTION_PATH


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    parser.add_argument(
        "action",
        choices=("status", "rotate-keys"),
        help=(
            "'status' lists the keys. 'rotate-keys' encrypts all Secrets with a new key and erases "
            "the old one"
        ),
    )


def run(options: argparse.Namespace) -> int:
    """List the encryption keys, or rotate them."""
    rotate = options.action == "rotate-keys"
    with open_server_session(options) as session:
        response = json.loads(session.client.request("POST" if rotate else "GET", ENCRYPTION_PATH))
    if rotate:
        print(f"{response['encrypted']} Secrets are encrypted with a new key. The old key has been erased.")
    else:
        print("Encryption Status: Enabled")
        rows = [["*" if not number else "", "AES-GCM", name] for number, name in enumerate(response["keys"])]
        print_table(["ACTIVE", "KEY TYPE", "NAME"], rows)
    return 0
