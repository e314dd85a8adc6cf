"""Stops containers, with preStop hooks, ordered stop signals, and grace periods that can be shortened.

`run_hook` runs exec, httpGet, tcpSocket and sleep hooks, like the kubelet's lifecycle handlers.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_spec import container_named
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.state import ContainerToStop, StopContainers, WorkerState
from edgekube.agent.kubelet.probes.check import ProbeResult, ProbeTarget, needs_address, run_handler
from edgekube.agent.kubelet.status.network_state import NetworkState, pod_address
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerNotFound, ContainerRuntime, SessionManager
from edgekube.lib.aio import run_until_event
from edgekube.lib.tasks import gather, time_limit, time_limit_at

MIN_GRACE_SECONDS = 2.0
"""The minimum time that a container gets to exit after its preStop hook has used up the grace period."""


class ContainerStopper:
    """Stops the containers of one pod."""

    def __init__(
        self,
        worker_state: WorkerState,
        *,
        runtime: ContainerRuntime,
        containers: ContainerCache,
        network: NetworkState,
        events: EventRecorder,
    ) -> None:
        self._worker_state = worker_state
        self._runtime = runtime
        self._containers = containers
        self._network = network
        self._events = events
        self.grace_shortened = asyncio.Event()
        """Set when the grace period of a stop that is in progress has been shortened."""

    async def stop(self, pod: core_v1.Pod, step: StopContainers) -> bool:
        """Stop the containers that `step` lists, in order.

        If the pod's grace period is shortened in the meantime, they are stopped immediately.
        """
        self.grace_shortened.clear()
        _, finished = await run_until_event(self.grace_shortened, self._stop_all(pod, step))
        if not finished:
            await gather(*(self._kill(target) for target in step.targets))
        return True

    async def _stop_all(self, pod: core_v1.Pod, step: StopContainers) -> None:
        stopped = {target.id: asyncio.Event() for target in step.targets}

        async def one(target: ContainerToStop) -> None:
            before = [stopped[other.id] for other in step.targets if other.stop_order < target.stop_order]
            try:
                await self.stop_one(pod, target, before)
            finally:
                stopped[target.id].set()

        await gather(*(one(target) for target in step.targets))

    async def _kill(self, target: ContainerToStop) -> None:
        with contextlib.suppress(ContainerNotFound):
            await self._runtime.containers.stop(target.id, grace=1.0)
        await self._containers.refresh(target.id)

    async def stop_one(
        self, pod: core_v1.Pod, target: ContainerToStop, before: Sequence[asyncio.Event] = ()
    ) -> None:
        """Run a container's preStop hook and stop the container within its grace period.

        Args:
            before: Events for the containers that must exit first. Waiting for them counts toward the grace
                period.
        """
        loop = asyncio.get_running_loop()
        self._events.pod_event(pod, "Killing", target.message, container=target.container)
        started_at = loop.time()
        container = container_named(pod, target.container)
        lifecycle = container.lifecycle if container else None
        if (
            target.grace
            and container is not None
            and lifecycle is not None
            and lifecycle.pre_stop is not None
        ):
            await self._pre_stop(pod, container, target, lifecycle.pre_stop)
        with contextlib.suppress(TimeoutError):
            async with time_limit_at(started_at + target.grace):
                for event in before:
                    await event.wait()
        remaining = target.grace - (loop.time() - started_at)
        if remaining < target.grace:
            remaining = max(remaining, min(MIN_GRACE_SECONDS, target.grace))
        with contextlib.suppress(ContainerNotFound):
            await self._runtime.containers.stop(target.id, grace=remaining)
        if target.replace:
            self._worker_state.replace.add(target.id)
        await self._containers.refresh(target.id)

    async def _pre_stop(
        self,
        pod: core_v1.Pod,
        container: core_v1.Container,
        target: ContainerToStop,
        hook: core_v1.LifecycleHandler,
    ) -> None:
        try:
            async with time_limit(target.grace):
                result = await self.run_hook(pod, hook, container=container, container_id=target.id)
        except TimeoutError:
            return
        if not result.success:
            text = f"PreStopHook failed: {result.output}"
            self._events.pod_event(pod, "FailedPreStopHook", text, warning=True, container=container.name)

    async def run_hook(
        self,
        pod: core_v1.Pod,
        hook: core_v1.LifecycleHandler,
        *,
        container: core_v1.Container,
        container_id: str,
    ) -> ProbeResult:
        """Run a lifecycle hook of a container. The caller must apply a timeout.

        If a pod is deleted while the agent is stopped, its worker never attaches it. The pod's address is
        then looked up in the pod network.
        """
        attachment = self._worker_state.attachment
        if attachment is None and not pod.spec.host_network and needs_address(hook):
            attachment = await self._network.find_attachment(pod.metadata.uid)
        address = pod_address(pod, attachment, node_ip=self._network.node_ip)
        if address is None and needs_address(hook):
            return ProbeResult(success=False, output="the pod has no IP address")
        target = ProbeTarget(container=container, id=container_id, address=address or "")
        return await run_hook(hook, target, self._runtime.sessions)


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
