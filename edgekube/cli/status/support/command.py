"""Select the sources of a support bundle, and write its file."""

import argparse
import os
import platform
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from edgekube import __version__
from edgekube.cli.session import BOARD, local_data_dir, open_session
from edgekube.cli.status.report import StatusReport
from edgekube.cli.status.support.bundle import SupportBundle
from edgekube.cli.status.support.cluster import add_cluster
from edgekube.cli.status.support.text_filter import read_vocabulary
from edgekube.config.paths import ServerPaths
from edgekube.lib.clock import format_time
from edgekube.lib.version import package_version


def write_bundle(
    options: argparse.Namespace, check: Callable[[], StatusReport], *, has_machine: bool
) -> None:
    """Write the bundle to the file that `--support-bundle` names.

    Args:
        check: Runs the checks of `edgekube status`.
        has_machine: True if this machine is a node or a server, and False if it only has a kubeconfig.
    """
    bundle = SupportBundle()
    bundle.add("Command", _versions, is_verbatim=True)
    bundle.add("Status", partial(_status, bundle, check))
    if has_machine:
        bundle.add("Data directory", partial(_add_local, bundle, options))
    else:
        bundle.add("Connection", partial(_add_api, bundle, options, has_node_logs=True))
    text = bundle.as_text(read_vocabulary())
    if options.support_bundle == "-":
        print(text)
    else:
        Path(options.support_bundle).write_text(text, encoding="utf-8")
        print(f"Wrote {options.support_bundle}. Read it before you share it.")


def _versions() -> str:
    version = package_version() or __version__
    return (
        f"edgekube {version}, Python {platform.python_version()}, {sys.platform}, {format_time(time.time())}"
    )


def _status(bundle: SupportBundle, check: Callable[[], StatusReport]) -> str:
    report = check()
    subjects = (subject for each in report.problems for subject in (each.subject, *each.affects))
    bundle.allow(
        (*report.local_names.values(), *map(str, subjects), *(each.docs for each in report.problems))
    )
    report.problems = [replace(each, message=each.public_message) for each in report.problems]
    return report.as_text()


def _add_local(bundle: SupportBundle, options: argparse.Namespace) -> str:
    """Add this machine, and the objects that its server or else its agent serves."""
    from edgekube.cli.status.support.machine import add_machine  # noqa: PLC0415 - Linux only
    from edgekube.host.board.system_files import SystemFiles  # noqa: PLC0415 - Linux only

    data_dir = Path(options.data_dir or local_data_dir()).absolute()
    add_machine(bundle, SystemFiles(Path("/")), data_dir=data_dir)
    for kubeconfig in (BOARD,) if options.local else (ServerPaths(data_dir / "server").kubeconfig, BOARD):
        if os.path.exists(kubeconfig):  # noqa: PTH110 - Path.exists raises an error on a failing disk
            local = argparse.Namespace(**vars(options) | {"kubeconfig": str(kubeconfig)})
            if not bundle.add(
                "Connection", partial(_add_api, bundle, local, has_node_logs=kubeconfig != BOARD)
            ):
                break
    return str(data_dir)


def _add_api(bundle: SupportBundle, options: argparse.Namespace, *, has_node_logs: bool) -> str:
    with open_session(options) as session:
        add_cluster(bundle, session, namespace=options.namespace, has_node_logs=has_node_logs)
        return session.client.config.server
