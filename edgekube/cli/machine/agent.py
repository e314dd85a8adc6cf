"""Implement `edgekube agent`, which runs the node agent in the foreground."""

import argparse
import socket
from pathlib import Path

from edgekube.cli.machine import node_flags
from edgekube.cli.machine.host import NETWORK_HELP, NETWORKS, add_profile, need_root, start_logging
from edgekube.cli.parsing import NODE_NAME, UsageError, describe, node_name
from edgekube.config.options import AUTO, AgentOptions
from edgekube.config.profiles import HARDENED, with_agent_profile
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
    default = AgentOptions()
    group = parser.add_argument_group("General")
    group.add_argument(
        "--data-dir",
        type=Path,
        default=default.data_dir,
        help="the directory for the agent's persistent data (default: %(default)s)",
    )
    group.add_argument(
        "--run-dir",
        type=Path,
        default=default.run_dir,
        help="the directory for sockets and other runtime files (default: %(default)s)",
    )
    group.add_argument("-v", "--verbose", action="store_true", help="log debug messages")
    add_profile(group)
    group = parser.add_argument_group("Joining")
    group.add_argument(
        "--server",
        default="",
        metavar="URL",
        help="the server to join, as https://HOST:6443 (default: auto, which searches the LAN)",
    )
    group.add_argument(
        "--token-file",
        type=Path,
        help=(
            "a file with the join token that `edgekube token create` prints. The output of `edgekube "
            "token ca-hash` also works, but an administrator must then approve the node (default: none)"
        ),
    )
    group.add_argument(
        "--insecure-join",
        action="store_true",
        help=(
            "join by manual approval, without a token. The agent trusts any server that "
            "responds, which gives that server root access to this machine"
        ),
    )
    group.add_argument("--await-token-file", action="store_true", help=argparse.SUPPRESS)
    group.add_argument(
        "--node-name", type=node_name, default="", help="the name of the node (default: the host name)"
    )
    group = parser.add_argument_group("Network")
    group.add_argument(
        "--node-ip",
        default="",
        metavar="ADDRESS",
        help=(
            "the node's IP address (default: the current address of the interface that has the default route)"
        ),
    )
    group.add_argument(
        "--node-interface",
        default="",
        metavar="NAME",
        help=(
            "the network interface that has the node's IP address (default: the interface that has the "
            "default route)"
        ),
    )
    group.add_argument(
        "--network",
        choices=NETWORKS,
        default="",
        metavar="MODE",
        help=f"{NETWORK_HELP} (default: the server's setting)",
    )
    group = parser.add_argument_group("Container runtime")
    group.add_argument(
        "--runtime",
        default="",
        metavar="URL",
        help=(
            "the container runtime, as `docker://[/path/to/docker.sock]` or "
            "`podman:///path/to/podman.sock` (default: edgekube starts its own podman)"
        ),
    )
    group.add_argument(
        "--cgroup-root",
        default=default.cgroup_root,
        metavar="PATH",
        help="the parent cgroup of all pods (default: %(default)s)",
    )
    node_flags.add(parser)


def run(options: argparse.Namespace) -> int:
    """Run the agent until it receives SIGTERM."""
    load_lean_pyroute2()
    from edgekube.agent.app import main as agent  # noqa: PLC0415

    need_root("agent")
    start_logging(verbose=options.verbose)
    return agent.run(options_of(options))


def options_of(options: argparse.Namespace) -> AgentOptions:
    """Convert the parsed flags to AgentOptions, without side effects.

    Raises:
        UsageError: A flag is invalid, or the host name is not a valid node name.
    """
    values = {k: v for k, v in vars(options).items() if k not in {"command", "verbose"}}
    values["node_name"] = options.node_name or socket.gethostname().lower()
    if NODE_NAME.fullmatch(values["node_name"]) is None:
        raise UsageError(
            f"the host name {values['node_name']!r} is not a valid node name. Choose one with --node-name"
        )
    if options.server not in {"", AUTO} and not options.server.startswith("https://"):
        raise UsageError(f"--server {options.server}: the value must be https://HOST:6443 or {AUTO}")
    if options.insecure_join and options.profile == HARDENED:
        raise UsageError("--insecure-join cannot be used with --profile hardened. Join with --token-file")
    node = node_flags.pop_node_options(values)
    return with_agent_profile(AgentOptions(node=node, **values))
