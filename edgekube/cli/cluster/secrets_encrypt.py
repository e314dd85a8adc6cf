"""`edgekube secrets-encrypt`: how Secrets are encrypted on the server's disk, and a new key for them."""

import argparse
import json

from edgekube.cli.output import print_table
from edgekube.cli.session import open_server_session
from edgekube.config.paths import ENCRYPTION_PATH


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument(
        "action",
        choices=("status", "rotate-keys"),
        help="show the keys; or encrypt all Secrets with a new key and erase the old one",
    )


def run(options: argparse.Namespace) -> int:
    """Show the keys, or replace them."""
    rotate = options.action == "rotate-keys"
    with open_server_session(options) as session:
        answer = json.loads(session.client.request("POST" if rotate else "GET", ENCRYPTION_PATH))
    if rotate:
        print(f"{answer['encrypted']} Secrets are encrypted with a new key; the old one is erased")
    else:
        print("Encryption Status: Enabled")
        rows = [["*" if not number else "", "AES-GCM", name] for number, name in enumerate(answer["keys"])]
        print_table(["ACTIVE", "KEY TYPE", "NAME"], rows)
    return 0
