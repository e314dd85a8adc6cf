"""Check that this machine meets edgekube's system requirements, and report any failures."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from urllib.parse import urlsplit

from edgekube.config.options import API_PORT, BROKER_PORT
from edgekube.config.websocket import FORWARDED_API_URL, is_websocket_url
from edgekube.host.board import preflight
from edgekube.host.board.checks.cgroups import NOT_APPLIED, REBOOT_PENDING
from edgekube.host.board.checks.inputs import BOOT_ID, REBOOT_NOTE, CheckInputs
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.board.preflight import CheckFunction
from edgekube.install.local import installation
from edgekube.install.settings import AGENT, SANDBOX, SERVER, Settings
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.problems import Problem


class PreflightError(EdgekubeError):
    """The machine failed a required system check, so edgekube cannot start."""


def check(report: Callable[[str], None]) -> Sequence[Problem]:
    """Run the preflight checks for `edgekube up` or `edgekube lab up` on this machine.

    Each warning is passed to `report`, and the warnings are returned.

    Raises:
        PreflightError: A check failed that prevents the node from starting.
    """
    failures = run_checks(LinuxBoard().check_inputs(), preflight.BEFORE_UP)
    for failure in failures:
        if not failure.fails_gate:
            report(describe(failure))
    raise_if_fatal(failures)
    return failures


def describe(problem: Problem) -> str:
    """Format a problem for the output of a command that sets up this machine."""
    label = "FAIL" if problem.severity == "Critical" else "WARN"
    lines = (f"{label} {problem.reason}: {problem.message}", *problem.fix, f"See {problem.docs}")
    return "\n     ".join(filter(None, lines))


def raise_if_fatal(failures: Sequence[Problem]) -> None:
    """Raise PreflightError if any of these failed system checks must keep the node from starting."""
    if failures := [each for each in failures if each.fails_gate]:
        raise PreflightError("this machine is not ready:\n" + "\n".join(map(describe, failures)))


def run_checks(
    inputs: CheckInputs, checks: Sequence[CheckFunction], *, remember: bool = True
) -> Sequence[Problem]:
    """Run the preflight checks and return the failures.

    Args:
        inputs: The facts about the machine that the checks examine.
        remember: Whether to record on disk that a check has recommended a reboot. After the next boot, the
            check can then report that the reboot did not help.
    """
    files = inputs.files
    note_file = inputs.files.path(REBOOT_NOTE)
    boot = files.text(BOOT_ID)
    advised = files.text(REBOOT_NOTE)
    failures = preflight.run(inputs, checks)
    needs_reboot = any(failure.variant in {REBOOT_PENDING, NOT_APPLIED} for failure in failures)
    with contextlib.suppress(OSError):
        if remember and needs_reboot and not advised:
            write_atomic(note_file, boot.encode(), mode=0o644)
        elif remember and advised and not needs_reboot:
            note_file.unlink()
    return failures


def failures_of(
    settings: Settings, checks: Sequence[CheckFunction] = preflight.BEFORE_INSTALL, *, remember: bool = True
) -> Sequence[Problem]:
    """Run the preflight checks that apply to a machine's settings, and return the failures.

    Args:
        settings: The installed settings. If they are empty, the checks for a new node are run.
        remember: Whether to record on disk that a check has recommended a reboot.
    """
    values = settings.values
    member = installation.member(settings)
    ports = {"port": API_PORT, "broker-port": BROKER_PORT} if SERVER in settings.services else {}
    brokers = [urlsplit(url) for url in member.facts.brokers] if member and settings.role == AGENT else []
    addresses = [(url.hostname or "", url.port or BROKER_PORT) for url in brokers]
    if addresses and (host := urlsplit(str(values.get("server", ""))).hostname):
        addresses.insert(0, (host, addresses[0][1]))
    server = values.get("server") or (member and member.server)
    if is_websocket_url(server) or server == FORWARDED_API_URL:
        addresses = []  # Only the agent has the proxy's settings, and it reports a failure itself.
    inputs = replace(
        LinuxBoard().check_inputs(),
        server=bool({SERVER, SANDBOX} & set(settings.services)),
        agent=settings.role != SERVER,
        data_dir=str(settings.data_dir.resolve()),
        brokers=tuple(dict.fromkeys(addresses)),
        ports={
            key: int(text) for key, port in ports.items() if (text := str(values.get(key, port))).isdecimal()
        },
        certificates=_certificate_dates(settings) if checks == preflight.ALL else {},
    )
    return run_checks(inputs, checks, remember=remember)


def _certificate_dates(settings: Settings) -> dict[str, tuple[float, float]]:
    from edgekube.lib import pki  # noqa: PLC0415 - takes seconds to load on a small board

    return pki.validity_periods(settings.data_dir.glob("*/tls/*.crt"))
