"""Start a change to this machine on trial, and show its progress. `install/upgrade.sh` does the work."""

import math
import os
import subprocess
import sys
import tempfile
from importlib import resources
from pathlib import Path
from typing import TextIO

from edgekube.cli.hints import program
from edgekube.cli.progress import poll
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service import upgrade_status
from edgekube.host.service.upgrade_status import UpgradeStatus
from edgekube.install import fixed_settings, settings
from edgekube.install.firmware import trial_gate
from edgekube.install.local import installation
from edgekube.install.settings import SERVER, Settings
from edgekube.install.steps import ProvisionError, output_of
from edgekube.lib.version import package_version

DEFAULT_TIMEOUT_SECONDS = 300.0
POLL_SECONDS = 1.0
FOLLOW_SECONDS = 7200.0
"""The time for which a command shows the progress, in addition to the limit of the health check."""
IN_PROGRESS = 3
SHARED_SERVER_KEYS = (
    "cluster-init",
    "store",
    "server",
    "etcd-port",
    "virtual-ip",
    "advertise",
    "bind",
    "port",
    "broker-port",
    "network",
)
"""The settings that move a server's data, or that other machines adopt. The old file would not undo that."""


def run(
    action: str, source: Path, *, seconds: float, is_offline: bool = False, output: TextIO | None = None
) -> int:
    """Run a change until it has ended, and return the exit code for the command.

    Args:
        action: The first argument of the script, such as "start-settings".
        output: Receives the progress. The default is the standard output.
    """
    with resources.as_file(resources.files("edgekube.install") / "upgrade.sh") as script:
        arguments = [action, str(source.absolute()), str(math.ceil(seconds))]
        command = ["sh", str(script), *arguments, *(["--offline"] if is_offline else [])]
        if subprocess.run(command, check=False).returncode:  # noqa: S603 - the package's own script
            return 1
    print(
        "The change continues if this session ends. To see the result, run: edgekube upgrade --status",
        file=output,
    )
    return _follow(FOLLOW_SECONDS + seconds, output)


def exit_code(status: UpgradeStatus) -> int:
    """Return the exit code that stands for the state of a change."""
    if not status.has_ended:
        return IN_PROGRESS
    return 0 if status.state == upgrade_status.SUCCEEDED else 1


def gate_checks(*, is_offline: bool) -> list[tuple[str, ...]]:
    """Return the commands that must succeed on this machine."""
    return trial_gate.gate_checks(program(sudo=True), SystemFiles(installation.ROOT), is_offline=is_offline)


def is_reversible(before: Settings, after: Settings) -> bool:
    """Return whether restoring the settings file undoes a change."""
    keys = (*fixed_settings.KEYS, *(SHARED_SERVER_KEYS if SERVER in after.services else ()))
    return before.role == after.role and all(before.values.get(key) == after.values.get(key) for key in keys)


def try_settings(new_settings: Settings, *, seconds: float) -> bool:
    """Apply validated settings on trial, if the machine has a working state to which it can return.

    Returns:
        Whether the settings were applied. Otherwise, the caller must apply them directly.

    Raises:
        ProvisionError: The settings were rolled back, or another change is in progress.
    """
    # The script needs the command `edgekube` on systemd's PATH.
    if not (installation.is_installed() and (package_version() or installation.is_source_install())):
        return False
    try:
        before = settings.load()
    except ProvisionError:
        return False
    # The script runs `edgekube install` too. That is no change, even if it moves a token to its own file.
    values = {key: value for key, value in before.values.items() if key not in {"token", "token-file"}}
    if Settings(before.role, values) == new_settings:
        return False
    if upgrade_status.is_in_progress():
        raise ProvisionError(
            "another change is in progress. To see its state, run: edgekube upgrade --status"
        )
    if not is_reversible(before, new_settings):
        print("This change cannot be rolled back, so it is applied without a trial.", file=sys.stderr)
        return False
    if not _passes_gate(is_offline=True):
        print("This machine is not healthy, so the change is applied without a trial.", file=sys.stderr)
        return False
    if is_offline := not _passes_gate(is_offline=False):
        print("This node is offline, so the trial does not require the server.", file=sys.stderr)
    # The settings can contain passwords. A file without a name cannot outlive this process.
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(new_settings.encode())
        path = Path(f"/proc/{os.getpid()}/fd/{file.fileno()}")
        if run("start-settings", path, seconds=seconds, is_offline=is_offline, output=sys.stderr):
            raise ProvisionError(
                "the new settings were not kept. To apply them without a trial, add --no-start, and then "
                "run: sudo edgekube install",
                problem_reason="UpgradeRolledBack",
            )
    return True


def _passes_gate(*, is_offline: bool) -> bool:
    try:
        for check in gate_checks(is_offline=is_offline):
            output_of(("timeout", f"{DEFAULT_TIMEOUT_SECONDS:g}", *check))
    except ProvisionError:
        return False
    return True


def _follow(seconds: float, output: TextIO | None) -> int:
    """Print each state of the change until it ends, and return the exit code.

    This function must import nothing, because dpkg replaces the modules while it runs.
    """
    shown = None
    for _ in poll(seconds, interval=POLL_SECONDS):
        is_in_progress = upgrade_status.is_in_progress()
        status = upgrade_status.load()
        if status is None:
            return 1
        if status.state != shown:
            print(status.describe(), file=output, flush=True)
            shown = status.state
        if not is_in_progress:
            return exit_code(status)
    return IN_PROGRESS
