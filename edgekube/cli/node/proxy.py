"""Implement `edgekube node proxy`, which OpenSSH runs as its ProxyCommand.

OpenSSH reads its known_hosts file only after it has received the server's greeting. The command writes the
node's host keys to that file before it relays the greeting, so OpenSSH can verify even the first connection.
"""

import argparse
import contextlib
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from edgekube.api.edge import node_ssh
from edgekube.api.errors import Forbidden, NotFound
from edgekube.cli.names import node_name, select
from edgekube.cli.parsing import UsageError, add_duration, argument_type, describe
from edgekube.cli.progress import retry_during_outage
from edgekube.cli.session import Session
from edgekube.client.errors import Unreachable
from edgekube.client.websocket import ERROR, STDERR, STDOUT, CommandStream
from edgekube.config.values import port_number
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.formats.decoding import decode_json

HOST_KEY_ALIAS = "edgekube-node"
"""The host name in the known_hosts files. Each node has its own file, so the name can be the same."""
KNOWN_HOSTS_HEADER = b"# edgekube replaces this file at each connection.\n"
RETRY_SECONDS = 1.0


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        OpenSSH runs this command as its `ProxyCommand`. You rarely need to call it yourself, because
        `edgekube node ssh-config` prints the complete settings, including those that verify the host key.
        """,
        examples="""
        # Check that a node's SSH server sends its greeting. Press Ctrl-C to exit
        edgekube node proxy shop-17
        """,
    )
    parser.add_argument("name", help="the name of the node")
    parser.add_argument(
        "--port",
        type=argument_type(port_number),
        default=node_ssh.DEFAULT_PORT,
        metavar="PORT",
        help="the loopback port on the node, which the node's `--ssh-ports` must list",
    )
    parser.add_argument(
        "--suffix", default="", metavar="TEXT", help="a suffix to remove from the name (default: none)"
    )
    parser.add_argument(
        "--known-hosts",
        type=Path,
        metavar="FILE",
        help=f"write the node's host keys to this file, under the name `{HOST_KEY_ALIAS}` (default: none)",
    )
    add_wait(parser)


def add_wait(parser: argparse.ArgumentParser) -> None:
    """Add the option `--wait`."""
    add_duration(
        parser,
        "--wait",
        default="0s",
        text="how long to retry while the node, its SSH server or the API server is unreachable",
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Relay standard input and output until the SSH server or the API server closes the connection."""
    name = node_name(options.name.removesuffix(options.suffix))
    stream = _open_stream(session, name, port=options.port, wait=options.wait)
    with contextlib.closing(stream):
        messages = iter(stream)
        channel, data = next(messages, (ERROR, b""))
        if channel != STDERR:
            raise Unreachable("the server closed the connection before it sent the host keys")
        if options.known_hosts:
            _write_known_hosts(options.known_hosts, node_ssh.host_keys(data), node=name)
        threading.Thread(target=stream.write_from, args=(sys.stdin.fileno(),), daemon=True).start()
        _print_output(messages, name)


def _open_stream(session: Session, name: str, *, port: int, wait: float) -> CommandStream:
    path = f"/api/v1/nodes/{name}/{node_ssh.SUBRESOURCE}"
    connect = partial(CommandStream, session.client, path, {"port": str(port)})
    try:
        return retry_during_outage(connect, wait, interval=RETRY_SECONDS)
    except NotFound:
        with contextlib.suppress(Forbidden):
            select("node", name, session.names("/api/v1/nodes"))
        raise


def _write_known_hosts(file: Path, keys: list[str], *, node: str) -> None:
    # A power cut may have left the file empty.
    is_own = file.is_file() and file.read_bytes()[: len(KNOWN_HOSTS_HEADER)] in {KNOWN_HOSTS_HEADER, b""}
    if file.exists() and not is_own:
        raise UsageError(f"--known-hosts would replace {file}, which edgekube did not write. Use a new file")
    if not keys:
        raise EdgekubeError(
            f"node {node} reported no SSH host key, so its SSH server cannot be verified. "
            "Set --ssh-host-key-dir on the node to the directory with the public host keys"
        )
    write_unsynced(file, KNOWN_HOSTS_HEADER + "".join(f"{HOST_KEY_ALIAS} {key}\n" for key in keys).encode())


def _print_output(messages: Iterator[tuple[int, bytes]], node: str) -> None:
    for channel, data in messages:
        if channel == STDOUT:
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
        elif channel == ERROR:
            status = decode_json(data, dict)
            if status.get("status") == "Success":
                return
            raise EdgekubeError(f"the connection to node {node} was lost: {status.get('message')}")
    raise EdgekubeError(f"the server closed the connection to node {node}")
