"""Take one step toward the state that the cluster requests for this machine.

`install/host_changes/carrier.sh` runs this module with its pod's UID and its container's root directory as
arguments, and with the request on standard input. The exit codes are those of `edgekube upgrade`, and
`POSTPONED_EXIT_CODE`.
"""

import dataclasses
import os
import shutil
import subprocess
import sys
import tempfile
import time
from importlib import resources
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.host_changes import (
    NETWORK,
    PACKAGE,
    POSTPONED_EXIT_CODE,
    SETTINGS,
    UPDATES,
    Change,
    Request,
)
from edgekube.cli.machine.service_flags import settings_from_pairs
from edgekube.cli.machine.trial import IN_PROGRESS
from edgekube.cli.machine.upgrade import save_snapshot
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service import os_updates, upgrade_status
from edgekube.install import service_settings, settings
from edgekube.install.host_changes import plan
from edgekube.install.host_changes.manifests import PACKAGE_FOLDER, PROFILE_FOLDER
from edgekube.install.host_changes.plan import (
    Apply,
    Entry,
    Fail,
    Host,
    Journal,
    Postpone,
    Reboot,
    Replaced,
    Undo,
)
from edgekube.install.local import harmful_settings
from edgekube.install.steps import ProvisionError, content_of
from edgekube.lib.clock import local_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.version import package_version

JOURNAL = upgrade_status.FOLDER / "host-changes.json"
UNCONFIRMED = upgrade_status.FOLDER / "work/unconfirmed"
UNDO_SECONDS = 300


def take_step(request: Request, *, pod: str, container: Path) -> int:
    """Record the result of the last step, start the next one, and return the exit code."""
    if upgrade_status.is_in_progress():
        _confirm(request, pod=pod)
        print("A change is in progress.")
        return IN_PROGRESS
    journal = plan.with_result(_load(), request, status=upgrade_status.load())
    _save(journal)
    host = _observe_host()
    step: Apply | Undo | Reboot | Postpone | Fail | None = plan.plan(journal, request, pod=pod)
    if isinstance(step, Apply) and step.change.kind == UPDATES:
        step = plan.plan_updates(journal, step, request=request, host=host)
    if isinstance(step, Postpone):
        print(step.reason)
        return POSTPONED_EXIT_CODE
    if step is None or isinstance(step, Fail):
        print(step.reason if step else "The machine has all requested changes.")
        return 1 if step else 0
    journal = plan.with_start(journal, step, pod=pod, boot_id=host.boot_id)
    change_id = step.change_id if isinstance(step, Undo) else step.change.id
    entry = journal.entries[change_id]
    try:
        if isinstance(step, Apply):
            journal = journal.with_entry(change_id, replace(entry, replaced=_replaced_by(step.change)))
        _save(journal)
        # The folder is in memory, because a profile contains a password.
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            if arguments := _arguments(step, container, folder=Path(folder)):
                _start(arguments, plan.run_id(change_id, entry))
            elif isinstance(step, Undo):
                _save(journal.with_entry(change_id, None))
            else:
                print(f"This machine needs no further step for change {change_id}.")
                _save(journal.with_entry(change_id, Entry(state="applied", keys=entry.keys)))
    except (EdgekubeError, OSError) as error:
        _save(plan.with_outcome(journal, change_id, failure=str(error)))
    return IN_PROGRESS


def _observe_host() -> Host:
    files = SystemFiles(Path("/"))
    return Host(
        boot_id=files.text("/proc/sys/kernel/random/boot_id"),
        needs_reboot=bool(os_updates.needs_reboot(files)),
        times=tuple(local_time(time.time() + each) for each in (0, plan.REBOOT_MARGIN_SECONDS)),
    )


def _arguments(step: Apply | Reboot | Undo, container: Path, *, folder: Path) -> list[object]:
    """Prepare a step's files. Return the arguments of `upgrade.sh`, or [] if nothing must change."""
    if isinstance(step, Undo):
        return _undo_arguments(step, folder)
    change = step.change
    if isinstance(step, Reboot):
        return ["start-reboot", change.seconds] if step.is_needed else []
    if change.kind == PACKAGE:
        package = _prepare_upgrade(step, container / PACKAGE_FOLDER)
        return ["start", package, change.seconds] if package else []
    if change.kind == SETTINGS:
        pairs = [f"{key}={value}" for key, values in change.settings.items() for value in values]
        values = dict.fromkeys(change.settings) | settings_from_pairs(pairs)
        return _settings_arguments(values, folder, seconds=change.seconds)
    if change.kind == NETWORK:
        profile = shutil.copy(container / PROFILE_FOLDER / change.id, folder / Path(change.name).name)
        return ["start-network", profile, change.seconds]
    if change.kind == UPDATES:
        return ["start-updates", change.seconds]
    raise ProvisionError(f"This version of edgekube cannot apply a change of the kind {change.kind}.")


def _prepare_upgrade(step: Apply, folder: Path) -> Path | None:
    """Return the package to install, on a server after a snapshot, or None if the version is not newer."""
    installed = package_version()
    versions = step.change.name.split()
    # The signature covers the file's name, so an old package cannot pass as one of these versions.
    found = ((each, file) for each in versions for file in folder.glob("*.deb") if f"_{each}_" in file.name)
    version, package = next(found, (versions[0], None))
    comparison = ("dpkg", "--compare-versions", installed, "ge", version)
    if subprocess.run(comparison, check=False).returncode == 0:  # noqa: S603 - no shell
        if step.is_new and installed != version:
            raise ProvisionError(f"The machine has version {installed}, and is not downgraded to {version}.")
        return None
    if package is None:
        raise ProvisionError("The upgrade has no package for this machine's architecture.")
    save_snapshot()
    return package


def _undo_arguments(step: Undo, folder: Path) -> list[object]:
    """Like `_arguments`. The owner may have gone back by hand, or may have changed other settings."""
    if step.replaced.settings:
        return _settings_arguments(dict(step.replaced.settings), folder, seconds=UNDO_SECONDS)
    if step.replaced.version == package_version():
        return []
    return ["start-undo", step.change_id, UNDO_SECONDS]


def _replaced_by(change: Change) -> Replaced:
    if change.kind == PACKAGE:
        return Replaced(version=package_version())
    values = service_settings.canonical(settings.load().values)
    return Replaced(settings={key: values.get(key) for key in change.settings})


def _settings_arguments(values: dict[str, Any], folder: Path, *, seconds: int) -> list[object]:
    """Like `_arguments`, for the values of settings. Raise ProvisionError if they are invalid or harmful."""
    current = settings.load()
    if settings.SERVER in current.services:
        # The agent of a server always connects locally, and this key would make the server join another.
        values.pop("server", None)
    changed = service_settings.with_changes(current, values)
    service_settings.checked_arguments(changed, has_token=settings.TOKEN_FILE.exists())
    harmful_settings.check(current, changed)
    (folder / "config.yaml").write_bytes(changed.encode())
    return ["start-settings", folder / "config.yaml", seconds] if changed != current else []


def _start(arguments: list[object], run_id: str) -> None:
    """Start `upgrade.sh`. Raise ProvisionError if it refuses the change."""
    with resources.as_file(resources.files("edgekube.install") / "upgrade.sh") as script:
        command = ["sh", str(script), *map(str, arguments)]
        env = os.environ | {"EDGEKUBE_CHANGE_ID": run_id, "EDGEKUBE_REQUIRE_SIGNATURE": "1"}
        # An undo must succeed without its pod, and security updates have nothing to go back to.
        if arguments[0] in {"start", "start-settings", "start-network"} and not run_id.startswith("undo-"):
            env["EDGEKUBE_REQUIRE_CONFIRMATION"] = "1"
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)  # noqa: S603 - our script
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2].removeprefix("error: ")
        raise ProvisionError(f"The machine refused the change: {reason}")
    print(f"Started change {run_id}.")


def _confirm(request: Request, *, pod: str) -> None:
    """Let the machine keep a change, after showing that the changed machine could plan to undo it."""
    status = upgrade_status.load()
    if status and UNCONFIRMED.exists():
        success = dataclasses.replace(status, state=upgrade_status.SUCCEEDED)
        plan.plan(plan.with_result(_load(), request, status=success), replace(request, changes=()), pod=pod)
        UNCONFIRMED.unlink(missing_ok=True)


def _load() -> Journal:
    """Return the journal. If it is damaged, the machine catches up like a new one."""
    try:
        return msgspec.json.decode(content_of(JOURNAL) or b"{}", type=Journal)
    except (msgspec.DecodeError, UnicodeError):
        return Journal()


def _save(journal: Journal) -> None:
    write_changed(JOURNAL, msgspec.json.encode(journal))


if __name__ == "__main__":
    given = msgspec.json.decode(sys.stdin.buffer.read(), type=Request)
    sys.exit(take_step(given, pod=sys.argv[1], container=Path(sys.argv[2])))
