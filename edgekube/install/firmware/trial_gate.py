"""Check the health of an operating system update during its trial boot.

This module also computes the steps that each boot performs until the update is accepted or rejected.
`upgrade.sh` uses the same health check for all other changes to a machine.
"""

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import trial as trials
from edgekube.install.firmware.trial import Decision, Trial
from edgekube.install.steps import RunCommand, Step, plan_file

PASSED = "/run/edgekube-trial-passed"
"""A marker file that stops edgekube-trial-deadline.service from rebooting the board."""
OWN_CHECKS = "/etc/edgekube/health.d/*"
POLL_SECONDS = 5.0
CHECK_SECONDS = 30.0
"""The minimum timeout for a check, even if the trial's deadline is closer."""
REBOOT = RunCommand(("systemctl", "reboot"))
TRY_REBOOT = RunCommand(("systemctl", "reboot", "--reboot-argument=0 tryboot"))
RESTARTS = (
    "systemctl",
    "show",
    "--property=InvocationID",
    "edgekube-agent.service",
    "edgekube-server.service",
)


def plan_attempt(boot: Path, trial: Trial) -> list[Step]:
    """Return the steps that reboot into the updated operating system for a trial boot.

    The attempt is counted on disk first, which prevents a boot loop.
    """
    return [*trials.plan_state(boot, msgspec.structs.replace(trial, attempts=trial.attempts + 1)), TRY_REBOOT]


def plan_resume(files: SystemFiles, boot: Path, *, health: Callable[[Trial], str]) -> list[Step]:
    """Return the steps for this boot while an operating system update is being tested.

    Args:
        boot: The mount point of the boot partition.
        health: Returns a description of the problem, or "" if the system is healthy. It is called only when
            the updated system is running.
    """
    trial = trials.load(boot)
    is_pending = trials.is_pending(boot)
    if trial is None or not is_pending:
        return plan_file(boot / trials.TRYBOOT, None) if is_pending else []
    decision = trials.decide(
        trial, default_slot=trials.default_slot(boot), cmdline=files.text("/proc/cmdline")
    )
    if decision is Decision.ATTEMPT:
        return plan_attempt(boot, trial)
    if decision is Decision.REJECT:
        return trials.plan_reject(
            boot, trial, reason=f"the updated system did not come up in {trial.attempts} boot attempts"
        )
    if decision is Decision.CHECK_HEALTH:
        problem = health(trial)
        if not trials.is_pending(boot):
            return [REBOOT]  # The trial was canceled during the check.
        if problem:
            return [*trials.plan_reject(boot, trial, reason=problem), REBOOT]
    return [*trials.plan_commit(boot, trial), *plan_file(files.path(PASSED), b"")]


def gate_checks(program: Sequence[str], files: SystemFiles, *, is_offline: bool) -> list[tuple[str, ...]]:
    """Return the commands of edgekube's health check and of those that the owner has added to the machine.

    Args:
        program: The command that runs edgekube.
        is_offline: Whether the machine may pass without reaching the server.
    """
    status = (*program, "status", "--gate", *(() if is_offline else ("--online",)))
    return [status, *((str(each),) for each in files.glob(OWN_CHECKS) if os.access(each, os.X_OK))]


def await_health(
    checks: Sequence[Sequence[str]],
    *,
    timeout_seconds: float,
    settle_seconds: float,
    restarts: Sequence[str] = RESTARTS,
) -> str:
    """Wait until all health checks have passed continuously for `settle_seconds`.

    Args:
        checks: The commands that must succeed.
        restarts: A command whose output changes when a service restarts. A change restarts the wait, because
            a crash-looping service is active most of the time and could pass the checks.

    Returns:
        "" on success, or the last problem if `timeout_seconds` expires.
    """
    deadline = time.monotonic() + timeout_seconds
    healthy_since = 0.0
    last_invocations = None
    problem = ""
    while not problem or time.monotonic() < deadline:
        try:
            for check in checks:
                _run(check, deadline)
            invocations = _run(restarts, deadline)
        except subprocess.CalledProcessError as error:
            problem = f"{' '.join(error.cmd)} failed: {' '.join(error.output.split())[:600]}"
            last_invocations = None
        except subprocess.TimeoutExpired as error:
            return problem or f"{' '.join(error.cmd)} timed out"
        except OSError as error:
            problem = f"cannot run {error.filename}: {error.strerror}"
            last_invocations = None
        else:
            now = time.monotonic()
            if invocations != last_invocations:
                healthy_since = now
                last_invocations = invocations
            if now - healthy_since >= settle_seconds:
                return ""
            problem = f"the services did not stay up for {settle_seconds:g} s"
        time.sleep(min(POLL_SECONDS, timeout_seconds / 20))
    return problem


def _run(command: Sequence[str], deadline: float) -> str:
    return subprocess.check_output(  # noqa: S603 - root's own programs
        command,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=max(deadline - time.monotonic(), CHECK_SECONDS),
    )
