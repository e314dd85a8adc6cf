"""Implement `edgekube upgrade`, which installs another version and rolls back unless it becomes healthy.

The script `install/upgrade.sh` does the work, because it must keep working when the new Python code is
broken. This command starts the script and shows its progress. The script runs this command again, in the new
version, to check the health of the machine.
"""

import argparse
import math
import subprocess
import sys
from importlib import resources
from pathlib import Path

from edgekube.cli.hints import program
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import poll
from edgekube.config.paths import ServerPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service import upgrade_status
from edgekube.host.service.upgrade_status import UpgradeStatus
from edgekube.install import settings
from edgekube.install.firmware import trial_gate
from edgekube.install.local import installation
from edgekube.install.settings import SERVER
from edgekube.install.steps import ProvisionError, output_of
from edgekube.lib.version import package_version

DEFAULT_TIMEOUT_SECONDS = 300.0
SETTLE_SECONDS = 30.0
"""The time for which the new version must stay healthy. It is at most a third of the time limit."""
POLL_SECONDS = 1.0
FOLLOW_SECONDS = 7200.0
"""The time for which the command shows the progress, in addition to the limit of the health check."""
SNAPSHOT = "before-upgrade.snapshot"
IN_PROGRESS = 3


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The upgrade runs as a systemd service, so it continues if your SSH session ends. Pods keep running.
        On a server, the command first saves a snapshot. Upgrade the servers before the nodes.

        The machine returns to the previous version by itself if the new version does not become healthy
        and reach the server in time, or if the power fails before that.

        If `EDGEKUBE_KEYRING` names a public key, that key must have signed this and all later upgrades.

        The exit code is 0 if the upgrade has succeeded, 1 if it has not, and 3 if it is still in progress.
        """,
        examples="""
        # Install a new version
        sudo edgekube upgrade edgekube-new.deb

        # Show the result after the connection was lost
        edgekube upgrade --status

        # Return to the version from before the last upgrade
        sudo edgekube upgrade /var/lib/edgekube-upgrade/previous.deb
        """,
    )
    parser.add_argument(
        "source",
        nargs="?",
        type=Path,
        metavar="PACKAGE",
        help="a Debian package, or the directory of a bundle",
    )
    add_duration(
        parser,
        "--timeout",
        default=DEFAULT_TIMEOUT_SECONDS,
        text="how long the new version may take to start, and then to become healthy",
    )
    parser.add_argument(
        "--offline", action="store_true", help="keep the new version even if it does not reach the server"
    )
    parser.add_argument("--no-snapshot", action="store_true", help="do not save a snapshot on a server")
    parser.add_argument("--status", action="store_true", help="show the state of the last upgrade")
    parser.add_argument("--check-health", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--previous-settings", type=Path, help=argparse.SUPPRESS)


def run(options: argparse.Namespace) -> int:
    """Start an upgrade and show its progress, or show the state of the last one."""
    if options.status:
        status = upgrade_status.load()
        print(status.describe() if status else "This machine has no record of an upgrade.")
        return _exit_code(status) if status else 0
    if options.source is None and not options.check_health:
        raise UsageError("specify a package file or a bundle, or pass --status")
    if options.timeout <= 0:
        raise UsageError("--timeout must be longer than 0s")
    need_root("upgrade")
    if options.check_health:
        return _check_health(options.timeout, is_offline=options.offline)
    if not options.source.exists():
        raise UsageError(f"{options.source} does not exist")
    if not package_version() or not installation.is_installed():
        raise UsageError(
            "this command needs services that were installed from the Debian package. For other "
            "installations, see docs/how-to/upgrade.md"
        )
    # The script refuses a second upgrade, which must not replace the snapshot of the first one.
    if not options.no_snapshot and not upgrade_status.is_in_progress():
        save_snapshot()
    with resources.as_file(resources.files("edgekube.install") / "upgrade.sh") as script:
        arguments = [str(options.source.absolute()), str(math.ceil(options.timeout))]
        command = ["sh", str(script), "start", *arguments, *(["--offline"] if options.offline else [])]
        if subprocess.run(command, check=False).returncode:  # noqa: S603 - the package's own script
            return 1
    print("The upgrade continues if this session ends. To see the result, run: edgekube upgrade --status")
    return _follow(FOLLOW_SECONDS + options.timeout)


def save_snapshot() -> None:
    """Save a snapshot in the server's data directory, if this machine is a server."""
    installed = settings.in_effect()
    if SERVER not in installed.services:
        return
    paths = ServerPaths(installed.data_dir / SERVER)
    file = paths.root / SNAPSHOT
    try:
        output_of((*program(sudo=True), "backup", "export", "-y", file, f"--kubeconfig={paths.kubeconfig}"))
    except ProvisionError as error:
        raise ProvisionError(f"{error}\nTo upgrade without a snapshot, add --no-snapshot") from error
    print(f"Saved the snapshot {file}.")


def _follow(seconds: float) -> int:
    """Print each state of the upgrade until it ends, and return the exit code.

    This function must import nothing, because dpkg replaces the modules while it runs.
    """
    shown = None
    for _ in poll(seconds, interval=POLL_SECONDS):
        is_in_progress = upgrade_status.is_in_progress()
        status = upgrade_status.load()
        if status is None:
            return 1
        if status.state != shown:
            print(status.describe(), flush=True)
            shown = status.state
        if not is_in_progress:
            return _exit_code(status)
    return IN_PROGRESS


def _exit_code(status: UpgradeStatus) -> int:
    if not status.has_ended:
        return IN_PROGRESS
    return 0 if status.state == upgrade_status.SUCCEEDED else 1


def _check_health(seconds: float, *, is_offline: bool) -> int:
    """Run the health gate of `edgekube node try-boot`, and print the problem if it fails."""
    status = (*program(sudo=True), "status", "--gate", *(() if is_offline else ("--online",)))
    problem = trial_gate.await_health(
        [status, *trial_gate.own_checks(SystemFiles(installation.ROOT))],
        timeout_seconds=seconds,
        settle_seconds=min(SETTLE_SECONDS, seconds / 3),
    )
    if problem:
        print(problem, file=sys.stderr)
    return 1 if problem else 0
