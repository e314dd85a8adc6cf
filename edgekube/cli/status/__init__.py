"""Implement `edgekube status`, which reports problems and explains how to fix them.

Read the `report` module first. Its StatusReport collects the results of the other modules. The `cluster`
module queries the API server and works on any operating system. The `connection` module explains a failed API
request. The `machine` module checks this machine's services, which requires Linux and root. The `support`
package writes the report and other details to a file.
"""

import argparse
import os
import shlex
import ssl
import subprocess
import sys

from msgspec.structs import replace

from edgekube.api.edge.problems import ListedProblem
from edgekube.api.errors import StatusError
from edgekube.cli.commands import COMMAND_WORDS
from edgekube.cli.hints import pasteable
from edgekube.cli.output import add_json_output
from edgekube.cli.parsing import (
    UsageError,
    add_all_namespaces,
    add_api_options,
    add_cluster_dir,
    add_namespace,
    describe,
)
from edgekube.cli.session import BOARD, kubeconfig_files, local_data_dir, open_session
from edgekube.cli.status.cluster import check_cluster
from edgekube.cli.status.connection import explain, is_loopback, unauthorized
from edgekube.cli.status.report import StatusReport
from edgekube.client.errors import Unreachable
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient

REQUEST_SECONDS = 15.0


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        With a kubeconfig, this command checks the cluster's nodes and workloads. With sudo on a node or a
        server, it also checks that machine's services, kernel, disk, clock and network.

        The exit code is 0 if nothing has failed, 1 if the command could not run (for example, because
        there is no kubeconfig), 3 if something has failed, and 4 if the state is unknown.
        """,
        examples="""
        # Check the cluster
        edgekube status

        # Check only this machine, even while the server is unreachable
        sudo edgekube status --local

        # Fix this board's boot files, and reboot
        sudo edgekube status --fix && sudo reboot

        # Print the result for a script
        edgekube status -o json

        # Collect the details for a bug report
        sudo edgekube status --support-bundle support.txt
        """,
    )
    parser.add_argument(
        "--local", action="store_true", help="check only this machine, even before installation (needs root)"
    )
    parser.add_argument(
        "--fix",
        action="store_true",
        help=(
            "turn on the memory cgroup and 4 KiB pages in this board's boot files, and make its Wi-Fi "
            "reconnect reliably. This does not reboot. The exit code is 0 after a change"
        ),
    )
    parser.add_argument("--undo", action="store_true", help="revert the changes that --fix has made")
    parser.add_argument("--dry-run", action="store_true", help="with --fix or --undo, only print the changes")
    parser.add_argument(
        "--online",
        action="store_true",
        help="with --local, also fail if this machine's agent cannot reach the server",
    )
    parser.add_argument(
        "--support-bundle",
        metavar="FILE",
        help=(
            "write the status, versions, settings, logs and summaries of objects to this file, without "
            "Secrets. With `-`, print them. The exit code is 0 if the file was written (default: no bundle)"
        ),
    )
    add_cluster_dir(parser)
    add_json_output(parser)
    parser.add_argument(
        "--gate",
        action="store_true",
        help="like --local, but also start a pod, and show only failures that roll back a change",
    )
    add_namespace(parser, "check only this namespace (default: the whole cluster)")
    add_all_namespaces(parser)
    add_api_options(parser)
    parser.set_defaults(request_timeout=REQUEST_SECONDS)


def run(options: argparse.Namespace) -> int:
    """Print the status and return the exit code."""
    is_fixing = options.fix or options.undo
    options.local |= is_fixing or options.gate
    if is_fixing and not (sys.platform.startswith("linux") and os.geteuid() == 0):
        raise UsageError(
            "only root can change the boot files, on the board itself. Log in to it, for example with "
            f"`edgekube node ssh NODE`, and run: sudo edgekube status {'--undo' if options.undo else '--fix'}"
        )
    if options.online and not options.local:
        raise UsageError("--online requires --local")
    if options.gate and options.output:
        raise UsageError("--gate cannot be combined with --output")
    if options.support_bundle:
        if is_fixing or options.gate or options.output:
            raise UsageError("--support-bundle cannot be combined with --fix, --undo, --gate or --output")
        _write_support_bundle(options)
        return 0
    report = StatusReport()
    has_fixed = False
    if is_fixing:
        from edgekube.cli.status.machine import fix_machine  # noqa: PLC0415 - Linux only

        has_fixed = fix_machine(report, options)
    _check(report, options)
    if options.gate:
        print(report.failures_as_text(), end="")
    else:
        print(report.as_json() if options.output else report.as_text())
    return 0 if has_fixed else report.exit_code


def _write_support_bundle(options: argparse.Namespace) -> None:
    from edgekube.cli.status.support.command import write_bundle  # noqa: PLC0415 - rarely needed

    if has_machine := _checks_machine(options):
        from edgekube.cli.machine.host import need_root  # noqa: PLC0415 - Linux only

        need_root("status")
    write_bundle(options, lambda: _check(StatusReport(), options), has_machine=has_machine)


def _check(report: StatusReport, options: argparse.Namespace) -> StatusReport:
    """Add the state of this machine, of the cluster or of both to a report, and return it."""
    if _checks_machine(options):
        from edgekube.cli.status.machine import check_machine  # noqa: PLC0415 - Linux only

        connection = check_machine(report, options)
        report.problems = [
            replace(
                each,
                remedy=pasteable(each.remedy, COMMAND_WORDS),
                command=pasteable(each.command, COMMAND_WORDS),
            )
            for each in report.problems
        ]
        if connection and not options.local:
            local = argparse.Namespace(**vars(options) | connection)
            _check_cluster(report, local, sudo="SUDO_USER" in os.environ)
    else:
        _check_cluster(report, options, sudo=False)
    return report


def _checks_machine(options: argparse.Namespace) -> bool:
    """Return True if `edgekube status` should check this machine's own services.

    False means that it should check the cluster in the user's kubeconfig instead.
    """
    is_linux = sys.platform.startswith("linux")
    if options.local or options.data_dir:
        if not is_linux:
            raise UsageError(
                "--local and --data-dir work only on Linux. Run this command on the node or the server."
            )
        return True
    if not is_linux or options.kubeconfig or options.context or options.server:
        return False
    from edgekube.install.local import sandbox  # noqa: PLC0415 - Linux only
    from edgekube.install.settings import CONFIG_FILE  # noqa: PLC0415 - Linux only

    # A machine of a lab inherits the host's kubeconfig, whose server it cannot reach.
    if sandbox.is_inside():
        return True
    if os.environ.get("KUBECONFIG"):
        return False
    # Unlike Path.exists, os.path.exists returns False for a path that this user may not read.
    is_installed = any(map(os.path.exists, (CONFIG_FILE, local_data_dir())))
    has_kubeconfig = any(
        path != BOARD and os.access(path, os.R_OK) for path in kubeconfig_files("", os.environ)
    )
    return is_installed and (os.geteuid() == 0 or not has_kubeconfig)


def _check_cluster(report: StatusReport, options: argparse.Namespace, *, sudo: bool) -> None:
    with open_session(options) as session:
        server = session.client.config.server
        report.rows.setdefault("API server", server)
        first = len(report.problems)
        try:
            check_cluster(report, session, namespace=options.namespace)
        except (Unreachable, StatusError) as error:
            is_rejected = _rejects_certificate(session.client.config, error)
            report.add(unauthorized(server) if is_rejected else explain(error, server))
            report.is_cluster_unknown = True
    report.problems[first:] = [_with_connection(each, options, sudo=sudo) for each in report.problems[first:]]
    if report.is_cluster_unknown and is_loopback(server):
        # This command runs on this machine, where edgekube may not be on sudo's PATH.
        last = report.problems[-1]
        report.problems[-1] = replace(last, command=pasteable(last.command, COMMAND_WORDS))


def _rejects_certificate(config: ClientConfig, error: Exception) -> bool:
    """Return True if the server closed the connection because of the client certificate.

    The server gives no reason, so this function tests a second connection without the certificate.
    """
    if not config.certificate or not isinstance(
        error.__cause__, ConnectionResetError | BrokenPipeError | ssl.SSLEOFError
    ):
        return False
    with RestClient(config._replace(certificate=b"", key=b""), seconds=REQUEST_SECONDS) as client:
        try:
            client.request("GET", "/version")
        except (Unreachable, StatusError) as second:
            return isinstance(second, StatusError)
    return True


def _with_connection(problem: ListedProblem, options: argparse.Namespace, *, sudo: bool) -> ListedProblem:
    """Add `--kubeconfig`, `--context` and `--server` to the command that fixes a problem.

    The suggested command then targets the same cluster that `edgekube status` checked.
    """
    program, _, arguments = problem.command.partition(" ")
    if program not in {"kubectl", "edgekube"}:
        return problem
    flags = [
        f"--{name}={value}"
        for name in ("kubeconfig", "context", "server")
        if (value := getattr(options, name))
    ]
    join = subprocess.list2cmdline if sys.platform == "win32" else shlex.join
    words = ("sudo" if sudo else "", program, arguments, join(flags))
    return replace(problem, command=pasteable(" ".join(filter(None, words)), COMMAND_WORDS))
