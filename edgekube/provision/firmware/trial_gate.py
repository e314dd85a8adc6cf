"""The health gate of a trial boot, and what every boot does while a trial is pending."""

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from edgekube.board.system_files import SystemFiles
from edgekube.provision.firmware import trial as trials
from edgekube.provision.firmware.trial import Decision, Trial
from edgekube.provision.steps import RunCommand, Step, plan_file

PASSED = "/run/edgekube-trial-passed"
"""Tells edgekube-trial-deadline.service to leave the board running."""
OWN_CHECKS = "/etc/edgekube/health.d/*"
POLL_SECONDS = 5.0
CHECK_SECONDS = 30.0
"""What a check that has begun may take at least."""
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
    """Return the steps that boot the trial's system; the count is on the card first, so there is no endless loop."""
    return [*trials.plan_state(boot, msgspec.structs.replace(trial, attempts=trial.attempts + 1)), TRY_REBOOT]


def plan_resume(files: SystemFiles, boot: Path, *, health: Callable[[Trial], str]) -> list[Step]:
    """Return this boot's steps. `health` is asked on the new system only, and returns what is wrong with it."""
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
        return trials.plan_reject(boot, trial, reason=f"it did not come up in {trial.attempts} attempts")
    if decision is Decision.CHECK_HEALTH:
        problem = health(trial)
        if not trials.is_pending(boot):
            return [REBOOT]  # Cancelled meanwhile.
        if problem:
            return [*trials.plan_reject(boot, trial, reason=problem), REBOOT]
    return [*trials.plan_commit(boot, trial), *plan_file(files.path(PASSED), b"")]


def await_health(trial: Trial, checks: Sequence[Sequence[str]], *, restarts: Sequence[str] = RESTARTS) -> str:
    """
    Return "" once all `checks` have succeeded for the trial's settle time; after its time-out, what is wrong.

    The time begins anew when the output of `restarts` changes: a service that crashes again and again is mostly active.
    """
    deadline = time.monotonic() + trial.timeout_seconds
    since = 0.0
    seen = None
    problem = ""
    while not problem or time.monotonic() < deadline:
        try:
            for check in checks:
                _run(check, deadline)
            invocations = _run(restarts, deadline)
        except subprocess.CalledProcessError as error:
            problem = f"{' '.join(error.cmd)} failed: {' '.join(error.output.split())[:600]}"
            seen = None
        except subprocess.TimeoutExpired as error:
            return problem or f"{' '.join(error.cmd)} did not end"
        except OSError as error:
            problem = f"cannot run {error.filename}: {error.strerror}"
            seen = None
        else:
            now = time.monotonic()
            if invocations != seen:
                since = now
                seen = invocations
            if now - since >= trial.settle_seconds:
                return ""
            problem = f"the services did not stay up for {trial.settle_seconds:g} s"
        time.sleep(min(POLL_SECONDS, trial.timeout_seconds / 20))
    return problem


def _run(command: Sequence[str], deadline: float) -> str:
    return subprocess.check_output(  # noqa: S603 - root's own programs
        command,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=max(deadline - time.monotonic(), CHECK_SECONDS),
    )
