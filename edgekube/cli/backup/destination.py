"""Read the destination of backups and its credentials. No secret is passed on the command line."""

import argparse
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from edgekube.api.edge.backups import Destination
from edgekube.cli.parsing import UsageError
from edgekube.lib.filesystem.files import read_user_text

SSH_PORT = 22
S3_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


def add_destination_options(parser: argparse.ArgumentParser, name: str = "destination") -> None:
    """Add the argument or the option `name` for a destination, and the options for its keys."""
    form: dict[str, Any] = {"dest": "destination"} if name.startswith("-") else {"nargs": "?"}
    parser.add_argument(
        name,
        **form,
        metavar="DESTINATION",
        help=(
            "`/DIRECTORY` on the server, `sftp://USER@HOST[:PORT]/DIRECTORY` or "
            "`s3:https://HOST[:PORT]/BUCKET[/PREFIX]`. For S3, set the environment variables "
            "`AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` (default: the configured destination)"
        ),
    )
    parser.add_argument(
        "--ssh-key",
        metavar="FILE",
        help="the private key for SFTP, which must have no passphrase (default: none)",
    )
    parser.add_argument(
        "--known-hosts",
        metavar="FILE",
        help="the file with the SFTP server's host key (default: `~/.ssh/known_hosts`)",
    )
    parser.add_argument(
        "--key-file",
        metavar="FILE",
        help="a file with the key of existing backups, or `-` for standard input (default: the server's key)",
    )
    parser.add_argument("--region", default="", metavar="NAME", help="the S3 region (default: none)")


def read_destination(options: argparse.Namespace) -> Destination:
    """Return the destination that the options select. Raise UsageError if credentials are missing."""
    url = options.destination
    if url.startswith("sftp://"):
        if not options.ssh_key:
            raise UsageError("an SFTP destination requires --ssh-key, a private key without a passphrase")
        host_keys = _host_keys(url, options.known_hosts)
        return Destination(url=url, ssh_key=read_secret(options.ssh_key) + "\n", host_keys=host_keys)
    if url.startswith("s3:"):
        key_id, secret = (os.environ.get(name, "") for name in S3_VARIABLES)
        if not (key_id and secret):
            raise UsageError(
                f"an S3 destination requires the environment variables {' and '.join(S3_VARIABLES)}. "
                "If you use sudo, pass them with `sudo --preserve-env`"
            )
        return Destination(url=url, access_key_id=key_id, secret_access_key=secret, region=options.region)
    return Destination(url=url)


def read_secret(file: str) -> str:
    """Return the text in a file, or in standard input for `-`. Raise UsageError if there is none."""
    if text := (sys.stdin.read() if file == "-" else read_user_text(Path(file))).strip():
        return text
    raise UsageError(f"{'standard input' if file == '-' else file} is empty, but it must contain the key")


def _host_keys(url: str, known_hosts: str | None) -> tuple[str, ...]:
    """Return the keys of an SFTP server that the user already trusts."""
    try:
        parts = urlsplit(url)
        port = parts.port or SSH_PORT
    except ValueError as error:
        raise UsageError(f"the destination must be sftp://USER@HOST[:PORT]/DIRECTORY: {error}") from error
    host = parts.hostname or ""
    # ssh-keygen also finds hashed host names, which are Debian's default.
    command = ["ssh-keygen", "-q", "-F", host if port == SSH_PORT else f"[{host}]:{port}"]
    command += ("-f", known_hosts) if known_hosts else ()
    try:
        found = subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603 - no shell
    except FileNotFoundError as error:
        raise UsageError("an SFTP destination requires ssh-keygen. Install the OpenSSH client") from error
    lines = [line.split() for line in found.splitlines() if line.strip()]
    revoked = [words[2:4] for words in lines if words[0] == "@revoked"]
    keys = tuple(
        " ".join(words[1:3]) for words in lines if words[0][0] not in "#@" and words[1:3] not in revoked
    )
    if not keys:
        raise UsageError(
            f"{known_hosts or '~/.ssh/known_hosts'} has no host key of {host}. Connect once with "
            f"`ssh -p {port} {host}` and check the fingerprint, or pass --known-hosts"
        )
    return keys
