"""Implement `edgekube upgrade`, which installs another version and rolls back unless it becomes healthy.

The script `install/upgrade.sh` does the work, because it must keep working when the new Python code is
broken. This command starts the script and shows its progress. The script runs this command again, in the new
version, to check the health of the machine.
"""

import argparse
import sys
from contextlib import suppress
from pathlib import Path

from edgekube.cli.hints import program
from edgekube.cli.machine import trial
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.config.paths import ServerPaths
from edgekube.host.board.interfaces import lan_interfaces
from edgekube.host.service import upgrade_status
from edgekube.host.service.full_disks import find_full_disks
from edgekube.install import settings, units
from edgekube.install.firmware import trial_gate
from edgekube.install.local import gate_evidence, health, installation
from edgekube.install.settings import SERVER
from edgekube.install.steps import ProvisionError, output_of
from edgekube.lib.version import package_version

SETTLE_SECONDS = 30.0
"""The time for which the new version must stay healthy. It is at most a third of the time limit."""
SNAPSHOT = "before-upgrade.snapshot"
INCONCLUSIVE = 4
"""The exit code of a failed health check that does not justify a rollback after a boot."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The upgrade runs as a systemd service, so it continues if your SSH session ends. Pods keep running.
        On a server, the command first saves a snapshot. Upgrade the servers before the nodes.

        The machine returns to the previous version by itself unless the new version becomes healthy, reaches
        the server and starts a pod in time. It also returns if the power fails before that, or if the
        new version fails at the next boot.

        If `EDGEKUBE_KEYRING` names a public key, that key must have signed the package. When the upgrade
        has succeeded, that key replaces the one that the machine trusts, and a later rollback keeps it.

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
        default=trial.DEFAULT_TIMEOUT_SECONDS,
        text="how long the new version may take to start, and then to become healthy",
    )
    parser.add_argument(
        "--offline", action="store_true", help="keep the new version even if it does not reach the server"
    )
    parser.add_argument("--no-snapshot", action="store_true", help="do not save a snapshot on a server")
    parser.add_argument("--status", action="store_true", help="show the state of the last change on trial")
    parser.add_argument("--check-health", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--previous-settings", type=Path, help=argparse.SUPPRESS)


def run(options: argparse.Namespace) -> int:
    """Start an upgrade and show its progress, or show the state of the last one."""
    if options.status:
        status = upgrade_status.load()
        print(status.describe() if status else "This machine has no record of an upgrade.")
        return trial.exit_code(status) if status else 0
    if options.source is None and not options.check_health:
        raise UsageError("specify a package file or a bundle, or pass --status")
    if options.timeout <= 0:
        raise UsageError("--timeout must be longer than 0s")
    need_root("upgrade")
    if options.check_health:
        return _check_health(options)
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
    return trial.run("start", options.source, seconds=options.timeout, is_offline=options.offline)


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


def _check_health(options: argparse.Namespace) -> int:
    """Run the health gate, and print the problem if it fails."""
    installed = settings.in_effect()
    problem = ""
    if file := options.previous_settings:
        before = settings.parse(file.read_bytes(), file)
        problem = gate_evidence.find_wrong_address(before, installed, is_offline=options.offline)
    problem = problem or trial_gate.await_health(
        trial.gate_checks(is_offline=options.offline),
        timeout_seconds=options.timeout,
        settle_seconds=min(SETTLE_SECONDS, options.timeout / 3),
    )
    if not problem:
        return 0
    print(problem, file=sys.stderr)
    results = health.check(health.installed_services(installed), is_gate=True)
    reasons = {each.reason for each in health.problems_of(results)}
    # The agent reports a full data disk only as a Node condition.
    with suppress(OSError):
        reasons.update(each.reason for each in find_full_disks(installed.data_dir, (), skip_data=False))
    states = installation.observe().states
    if any(states[units.unit_name(each)].active == "inactive" for each in installed.services):
        reasons.add("ServiceStopped")
    has_address = any(not each.is_link_local for addresses in lan_interfaces().values() for each in addresses)
    return 1 if gate_evidence.is_conclusive(reasons, installed, has_address=has_address) else INCONCLUSIVE
