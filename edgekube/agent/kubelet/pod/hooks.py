"""Runs postStart and preStop hooks, like the kubelet's lifecycle handlers.

The supported hook types are exec, httpGet, tcpSocket and sleep.
"""

import asyncio

from edgekube.agent.kubelet.probes.check import ProbeResult, ProbeTarget, run_handler
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import SessionManager


async def run_hook(
    hook: core_v1.LifecycleHandler, target: ProbeTarget, sessions: SessionManager
) -> ProbeResult:
    """Run a lifecycle hook to completion. The caller must apply a timeout.

    Args:
        target: The container to run the hook against, and its pod's IP address.
        sessions: Runs the command of an exec hook.
    """
    if hook.sleep is not None:
        await asyncio.sleep(float(hook.sleep.seconds))
        return ProbeResult(success=True)
    return await run_handler(hook, target, sessions)
