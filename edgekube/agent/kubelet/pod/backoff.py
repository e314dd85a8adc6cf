"""Computes the restart delay of a crashing container (CrashLoopBackOff).

The first restart is immediate. The delay is 10 seconds after the second exit, and then doubles up to 5
minutes. It is reset after the container has run for 10 minutes. A change of image or resources also resets it
and restarts the container immediately.

This follows the kubelet's `doBackOff` and client-go's flowcontrol.Backoff.
"""

from edgekube.agent.kubelet.pod.state import Restart

INITIAL_DELAY_SECONDS = 10.0
MAX_DELAY_SECONDS = 300.0
RESET_AFTER_SECONDS = 2 * MAX_DELAY_SECONDS
FORGET_AFTER_SECONDS = 24 * 3600.0


def retry_at(restart: Restart | None, exited_at: float) -> float:
    """Return the time at which an exited container may restart, or 0 if it may restart now."""
    if restart is None or exited_at - restart.since > RESET_AFTER_SECONDS:
        return 0.0
    return exited_at + restart.delay


def after_restart(restart: Restart | None, exited_at: float, *, now: float) -> Restart:
    """Return the new back-off state for a container that is being restarted.

    Args:
        restart: The previous back-off state, or None before the first restart.
        exited_at: The time at which the container exited, in seconds on the same clock as `now`.
    """
    if restart is None or exited_at - restart.since > FORGET_AFTER_SECONDS:
        return Restart(INITIAL_DELAY_SECONDS, now)
    delay = restart.delay * 2 if retry_at(restart, exited_at) else INITIAL_DELAY_SECONDS
    return Restart(min(delay, MAX_DELAY_SECONDS), now, restart.count + 1)
