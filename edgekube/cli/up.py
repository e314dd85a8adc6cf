"""`edgekube up`: start a whole cluster on this machine."""

import argparse
import contextlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.app.options import UpOptions
from edgekube.app.paths import ServerPaths
from edgekube.cli import agent, up_services
from edgekube.cli.cluster_flags import add_cluster, up_options
from edgekube.cli.hints import command_line
from edgekube.cli.machine import need_root, own_address
from edgekube.cli.parsing import Parser, UsageError, timeout
from edgekube.cli.session import kubeconfig_files
from edgekube.client import kubeconfig
from edgekube.client.errors import KubeconfigError


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `up`."""
    add_cluster(parser)
    parser.add_argument(
        "--agent-flag", action="append", default=[], metavar="FLAG",
        help="an option for the node's agent, e.g. --agent-flag=--max-pods=20; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--ingress",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="serve Ingresses on ports 80 and 443 of the node",
    )
    parser.add_argument("--demo", action="store_true", help="run a demo Deployment and call its Service")
    parser.add_argument(
        "--timeout", dest="patience", type=timeout, default=UpOptions().patience, metavar="DURATION",
        help="how long to wait until the node is Ready",
    )  # fmt: skip


def run(options: argparse.Namespace) -> int:
    """Start the cluster."""
    from edgekube.app import demo, up  # noqa: PLC0415 - each verb loads its own
    from edgekube.app.preflight import check  # noqa: PLC0415

    need_root("up")
    _check_agent_flags(options.agent_flag)
    wanted = up_options(options)
    if not wanted.sandbox:
        wanted = replace(wanted, address=own_address(ipv6=wanted.families.startswith("IPv6")))
    wanted = replace(
        wanted, demo=options.demo, patience=options.patience, agent_flags=tuple(options.agent_flag), ingress=options.ingress
    )  # fmt: skip
    check(print)
    if up_services.is_managed(wanted):
        wanted = up_services.start(wanted)
    else:
        up.up(wanted, print)
    if wanted.demo:
        demo.run(wanted, print)
    file = ServerPaths(wanted.data_dir / "server").kubeconfig
    if wanted.demo:
        forward = command_line("port-forward", f"service/{demo.NAME}", "8080:80", *kubeconfig_option(file))
        print(f"to see the demo at http://127.0.0.1:8080: {forward}")
    where = () if wanted.data_dir == UpOptions().data_dir else ("--data-dir", str(wanted.data_dir))
    if wanted.sandbox:
        print(
            f"a sandbox cannot pull images; give it archives: {command_line('image', 'import', 'FILE', *where)}"
        )
    print(f"next: {command_line('get', 'pods', '-A', *kubeconfig_option(file))}")
    print(f"for kubectl: {command_line('kubeconfig', '--merge', *where)}")
    return 0


def _check_agent_flags(flags: Sequence[str]) -> None:
    """Raise UsageError for what the agent would refuse, minutes later and in its log."""
    parser = Parser(prog="edgekube agent", add_help=False)
    agent.add(parser)
    try:
        parser.parse(flags)
    except UsageError as error:
        raise UsageError(f"--agent-flag: {error}") from error


def kubeconfig_option(file: Path) -> tuple[str, ...]:
    """Return the option that leads to a cluster's kubeconfig, nothing if that cluster is in use already."""
    used = kubeconfig_files("", os.environ)
    with contextlib.suppress(KubeconfigError):
        current, wanted = kubeconfig.load(used), kubeconfig.load((file,))
        if (current.server, current.authority) == (wanted.server, wanted.authority):
            return ()
    return ("--kubeconfig", str(file))
