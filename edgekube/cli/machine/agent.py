"""`edgekube agent`: run a node in the foreground."""

import argparse
import socket
from pathlib import Path

from edgekube.cli.machine import node_flags
from edgekube.cli.machine.host import NETWORKS, need_root, start_logging
from edgekube.cli.parsing import NODE_NAME, UsageError, node_name
from edgekube.config.options import AUTO, AgentOptions
from edgekube.network.netlink.lean_pyroute2 import load_lean_pyroute2


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `agent`."""
    default = AgentOptions()
    parser.add_argument("--data-dir", type=Path, default=default.data_dir)
    parser.add_argument(
        "--server",
        default="",
        metavar="URL",
        help="the server to join, as https://HOST:6443 (default: auto, which searches the LAN)",
    )
    parser.add_argument(
        "--token-file",
        type=Path,
        help="a file that contains the output of `edgekube token create` or `edgekube token ca-hash`",
    )
    parser.add_argument(
        "--insecure-join",
        action="store_true",
        help="join without a token, by approval. Whichever server answers gets root on this machine",
    )
    parser.add_argument("--await-token-file", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--node-name", type=node_name, default="", help="default: the host name")
    parser.add_argument(
        "--node-ip",
        default="",
        metavar="ADDRESS",
        help="default: that of the default route's interface, followed as it changes",
    )
    parser.add_argument(
        "--node-interface", default="", metavar="NAME", help="the one with the node's address"
    )
    parser.add_argument(
        "--network",
        choices=NETWORKS,
        default="",
        help="the way to other nodes' pods; default: as the server says",
    )
    parser.add_argument(
        "--runtime",
        default="",
        metavar="URL",
        help="docker://[/path/to/docker.sock] or podman:///path/to/podman.sock; default: a podman of our own",
    )
    parser.add_argument("--run-dir", type=Path, default=default.run_dir)
    parser.add_argument("--cgroup-root", default=default.cgroup_root)
    node_flags.add(parser)
    parser.add_argument("-v", "--verbose", action="store_true")


def run(options: argparse.Namespace) -> int:
    """Run a node until SIGTERM."""
    load_lean_pyroute2()
    from edgekube.app.agent import main as agent  # noqa: PLC0415

    need_root("agent")
    start_logging(verbose=options.verbose)
    return agent.run(options_of(options))


def options_of(options: argparse.Namespace) -> AgentOptions:
    """Return what the flags say, and change nothing; raises UsageError."""
    values = {k: v for k, v in vars(options).items() if k not in {"command", "verbose"}}
    values["node_name"] = options.node_name or socket.gethostname().lower()
    if NODE_NAME.fullmatch(values["node_name"]) is None:
        raise UsageError(
            f"the host name {values['node_name']!r} is no name of a node; choose one by --node-name"
        )
    if options.server not in {"", AUTO} and not options.server.startswith("https://"):
        raise UsageError(f"--server {options.server}: write it as https://HOST:6443, or {AUTO}")
    node = node_flags.take(values)
    return AgentOptions(node=node, **values)
