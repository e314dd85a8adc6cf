"""Compute the steps of `edgekube install`.

The steps write the settings file, the join token and the systemd units, and restart each service whose
configuration changed.
"""

import contextlib
import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from edgekube.install import fixed_settings, settings, units
from edgekube.install.settings import Settings, below
from edgekube.install.steps import Action, ProvisionError, RunCommand, Step, content_of, plan_file
from edgekube.install.systemd import RestartUnit, UnitState
from edgekube.lib.filesystem.files import sync_folder

RELOAD = RunCommand(("systemctl", "daemon-reload"))


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredInstallation:
    """The settings, services and program version that a machine should run.

    `arguments` maps each service to its command line. `token` is the new content of the join token file. If
    `token` is None, the file is left unchanged. If it is b"", the file is removed.
    """

    settings: Settings
    arguments: Mapping[str, Sequence[str]]
    program: Sequence[str]
    build: str
    token: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedServices:
    """The current state of a machine's systemd services, keyed by unit name.

    `fingerprints` holds a hash of the arguments, unit file and edgekube build with which each service
    started.
    """

    states: Mapping[str, UnitState]
    fingerprints: Mapping[str, str]


def fingerprint(arguments: Sequence[str], *, unit: str, build: str) -> str:
    """Return a SHA-256 hash of everything that an edgekube service reads only at startup.

    Args:
        arguments: The service's command line arguments.
        unit: The text of its systemd unit.
        build: The identifier of the installed edgekube build.
    """
    return hashlib.sha256("\0".join((build, unit, *arguments)).encode()).hexdigest()


def plan_install(
    desired: DesiredInstallation, observed: ObservedServices | None, *, root: Path
) -> list[Step]:
    """Return the steps that bring a machine to the desired installation.

    Args:
        observed: The state of the services, or None if the machine is not running.
        root: The directory at which the machine's file system is mounted.

    Raises:
        ProvisionError: The settings cannot be expressed as systemd units.
    """
    texts = units.render(desired.settings, desired.program)
    # Stop obsolete services first, while the settings that they run with still exist.
    steps = plan_removal(observed, root=root, keep=texts)
    if desired.token is not None:
        steps += plan_file(below(root, settings.TOKEN_FILE), desired.token or None, mode=0o600, secret=True)
    steps += _plan_settings(desired.settings, root)
    steps += plan_file(below(root, fixed_settings.FILE), fixed_settings.encode(desired.settings.values))
    written = [
        step
        for name, text in texts.items()
        for step in plan_file(below(root, units.FOLDER / name), text.encode())
    ]
    written += [
        Action(f"enable {name}", partial(_enable, root, name))
        for name in map(units.unit_name, desired.settings.services)
        if not below(root, units.WANTS / name).is_symlink()
    ]
    steps += written
    if observed is None:
        return steps
    if written or any(observed.states[name].needs_reload for name in texts):
        steps.append(RELOAD)
    return [*steps, *map(RestartUnit, outdated_units(desired, observed))]


def outdated_units(desired: DesiredInstallation, observed: ObservedServices) -> list[str]:
    """Return the systemd units that are stopped or that run with an outdated configuration.

    The configuration consists of the flags, the unit file and the edgekube build.
    """
    texts = units.render(desired.settings, desired.program)
    outdated = []
    for service in desired.settings.services:
        name = units.unit_name(service)
        expected = fingerprint(desired.arguments[service], unit=texts[name], build=desired.build)
        if observed.states[name].active != "active" or observed.fingerprints.get(name) != expected:
            outdated.append(name)
    return outdated


def plan_removal(observed: ObservedServices | None, *, root: Path, keep: Collection[str] = ()) -> list[Step]:
    """Return the steps that stop, disable and remove edgekube's systemd units.

    Args:
        observed: The state of the services, or None if the machine is not running.
        root: The directory at which the machine's file system is mounted.
        keep: The names of the units to leave in place.
    """
    steps: list[Step] = []
    for name in (name for name in units.all_names() if name not in keep):
        if observed is not None and observed.states[name].active != "inactive":
            steps.append(Action(f"systemctl stop {name}", partial(_stop, name)))
        if (link := below(root, units.WANTS / name)).is_symlink():
            steps.append(Action(f"disable {name}", link.unlink))
        steps += plan_file(below(root, units.FOLDER / name), None)
    return [*steps, RELOAD] if steps and observed is not None else steps


def _plan_settings(desired: Settings, root: Path) -> list[Step]:
    # Leave an equivalent file untouched, so that it keeps its comments.
    with contextlib.suppress(ProvisionError):
        if settings.load(root) == desired:
            return []
    file = below(root, settings.CONFIG_FILE)
    text = ((content_of(file) or b"") + desired.encode()).decode(errors="replace")
    return plan_file(file, desired.encode(), mode=0o600, secret=settings.without_secrets(text) != text)


def _enable(root: Path, name: str) -> None:
    """Enable a unit like `systemctl enable`, but durably and without a running systemd."""
    wants = below(root, units.WANTS)
    wants.mkdir(exist_ok=True)
    (wants / name).symlink_to(units.FOLDER / name)
    sync_folder(wants)


def _stop(name: str) -> None:
    RunCommand(("systemctl", "stop", name)).apply()
    # Otherwise systemd lists a failed unit until the next boot. The command fails if the unit is already
    # unloaded.
    with contextlib.suppress(ProvisionError):
        RunCommand(("systemctl", "reset-failed", name)).apply()
