"""Monitors node resources, frees disk space, and evicts pods one at a time, as the kubelet does."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from edgekube.agent.kubelet.admission.checks import rejection
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_priority import is_critical
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.eviction import plan
from edgekube.agent.kubelet.eviction.rank import (
    exceeded_limit,
    has_storage_limits,
    has_writable_layer_limit,
    message,
    rank,
)
from edgekube.agent.kubelet.eviction.signals import UsageMeter, observations
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.api.helpers.taints import tolerates
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.eviction_settings import DISK, MEMORY, EvictionSettings, Threshold
from edgekube.host.board.base import Board
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import EXPECTED
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

EVICTED = "Evicted"
STORAGE_LIMIT_CHECK_SECONDS = 60.0
"""The interval between measurements of pods that have local storage limits."""
EVICTION_WAIT_SECONDS = 30.0
"""The time to wait for an evicted pod to stop, beyond its grace period, before evicting another."""
VOLUME_WAIT_SECONDS = 90.0
"""The maximum time for which a lack of disk space is not pressure, because volumes are freeing theirs."""
BORROWABLE_SHARE = 1 / 3
"""The part of the memory threshold that helper programs may use.

The threshold leaves time to stop a pod, whereas a helper is killed at once. On a full board with 512 MB, a
backup can finish only with this memory.
"""
KILL_LIMITS = (1, 1, None)
"""The number of helper programs that each round kills before an eviction. None means all."""
KILL_WAIT_SECONDS = 1.0
"""The time after each round for the programs to exit, and for their files in memory to be removed."""
MAX_KILL_WAIT_SECONDS = 10.0
"""The same time while over half of the threshold is available. Podman's service outlasts a pull by 5 s."""
POLL_SECONDS = 0.5
MIN_CHECK_INTERVAL_SECONDS = 0.1
"""The minimum interval between checks, no matter how often low memory is signaled."""
HARD_GRACE_SECONDS = 1.0
MEMORY_TAINT = core_v1.Taint(key="node.kubernetes.io/memory-pressure", effect="NoSchedule")


class EvictablePod(Protocol):
    """The part of a pod worker's interface that the eviction manager uses."""

    pod: core_v1.Pod

    @property
    def active(self) -> bool:
        """Whether the pod is running or should be running."""
        ...

    @property
    def settled(self) -> bool:
        """Whether the pod has terminated and released its disk space."""
        ...

    def terminate(self, termination: TerminationReason) -> None:
        """Terminate the pod for the given reason."""
        ...


Pods = Callable[[], Iterable[EvictablePod]]
Reclaim = Callable[[], Awaitable[None]]


class EvictionManager:
    """Evicts pods when the node is low on memory, disk space or process IDs.

    Args:
        pods: Returns the workers of the node's pods.
        is_pulling: Returns whether an image pull is running or its data is being removed.
        request_volume_space: Makes volumes free disk space, and returns whether they may still free more.
        reclaim: Functions that free disk space. They are tried before any pod is evicted.
        changed: Called when a pressure condition is set or cleared.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        settings: EvictionSettings,
        board: Board,
        total_memory: int,
        pods: Pods,
        meter: UsageMeter,
        containers_synced: asyncio.Event,
        events: EventRecorder,
        errors: ObjectErrors,
        is_pulling: Callable[[], bool],
        request_volume_space: Callable[[], bool],
        reclaim: Sequence[Reclaim],
        changed: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._board = board
        self._total_memory = total_memory
        self._pods = pods
        self._meter = meter
        self._containers_synced = containers_synced
        self._events = events
        self._errors = errors
        self._is_pulling = is_pulling
        self._request_volume_space = request_volume_space
        self._short_since = math.inf
        self._kill_times: list[float] = []
        self._low_memory: list[Threshold] = []
        self._observed: plan.Observations = {}
        self._reclaim = reclaim
        self._changed = changed
        self._thresholds = self._settings.thresholds()
        self._memory_threshold = max(
            (t.amount.of(total_memory) for t in self._thresholds if t.resource == "memory"), default=0
        )
        self.evictions = {threshold.signal: 0 for threshold in self._thresholds}
        """The number of pods that were evicted because of each signal."""
        self._state = plan.EvictionState()
        self._limits_at = -math.inf
        self._free_memory = 0
        self._borrowed_memory = 0
        self._logged_no_victim = False
        """Whether the lack of evictable pods has been logged. It is logged only once."""

    @property
    def conditions(self) -> frozenset[str]:
        """The pressure conditions that are currently true: MemoryPressure, DiskPressure or PIDPressure."""
        return self._state.conditions

    def threshold_bytes(self, disk_bytes: int) -> int:
        """Return the free space below which the disk of this size has pressure, or 0 for other disks."""
        return plan.threshold_bytes(self._thresholds, self._observed, disk_bytes=disk_bytes)

    def check_admission(self, pod: core_v1.Pod) -> TerminationReason | None:
        """Return why node pressure prevents a new pod from starting, or None if it may start."""
        pressures = self.conditions
        if not pressures or is_critical(pod):
            return None
        if pressures == {MEMORY} and (
            qos_class(pod) != "BestEffort" or any(tolerates(t, MEMORY_TAINT) for t in pod.spec.tolerations)
        ):
            return None
        names = " ".join(sorted(pressures))
        return rejection(EVICTED, f"The node had condition: [{names}]. ")

    async def run(self) -> None:
        """Check the eviction thresholds repeatedly until the task is canceled."""
        await self._containers_synced.wait()
        while True:
            wait = self._settings.period
            try:
                wait = await self._check()
            except (EdgekubeError, OSError) as error:
                log.warning("eviction: %s", error)
            await self._wait_for_next_check(wait)

    async def _wait_for_next_check(self, seconds: float) -> None:
        """Wait for `seconds`, but return early if available memory falls to a threshold."""
        distance = self._free_memory + self._borrowed_memory - self._memory_threshold
        with contextlib.suppress(TimeoutError):
            async with time_limit(seconds):
                await asyncio.sleep(MIN_CHECK_INTERVAL_SECONDS if distance > 0 else seconds)
                await self._board.wait_for_memory_growth(distance)

    async def _check(self) -> float:
        observed = self._observe()
        now = asyncio.get_running_loop().time()
        if await self._enforce_limits(now):
            return POLL_SECONDS
        if not self._state.met:
            self._logged_no_victim = False
            if self._short_since <= now:
                return POLL_SECONDS
        elif await self._relieve_pressure(self._state.met[0]):
            return POLL_SECONDS
        if self._is_freeing_memory(now):
            return POLL_SECONDS
        return plan.seconds_to_next_check(
            self._state, self._thresholds, observed, now=now, period=self._settings.period
        )

    def _observe(self) -> plan.Observations:
        """Read the node's resource usage and update the pressure conditions."""
        borrowable = int(self._memory_threshold * BORROWABLE_SHARE)
        self._borrowed_memory = min(self._board.expendable_bytes(), borrowable)
        observed = observations(self._board.stats(sensors=False), memory=self._total_memory)
        self._free_memory = observed["memory.available"].available
        observed["memory.available"] = plan.Observation(
            self._free_memory + self._borrowed_memory, self._total_memory
        )
        self._observed = observed
        previous = self._state
        thresholds = list(self._thresholds)
        if self._is_pulling():
            # A pull stops at a disk threshold. Only a shortage that outlasts its cleanup is pressure.
            thresholds = [t for t in thresholds if t.condition != DISK or t in previous.met_since]
        thresholds = self._unless_copies_free_memory(self._unless_volumes_free_space(thresholds))
        self._state = plan.update_state(
            previous,
            thresholds,
            observed,
            now=asyncio.get_running_loop().time(),
            transition=self._settings.transition,
        )
        if previous.conditions != self._state.conditions:
            low_signals = ", ".join(
                f"{t.signal} {observed[t.signal].available}" for t in self._state.met_since
            )
            log.warning(
                "node pressure: %s",
                f"{' '.join(sorted(self._state.conditions)) or 'none'} ({low_signals})",
                extra=EXPECTED,
            )
            self._changed()
        return observed

    def _unless_volumes_free_space(self, thresholds: list[Threshold]) -> list[Threshold]:
        """Omit newly met thresholds while volumes free space. A condition would outlast the shortage."""
        now = asyncio.get_running_loop().time()
        new = [
            t
            for t in thresholds
            if t.resource == "ephemeral-storage"
            and t not in self._state.met_since
            and plan.is_met(t, self._observed)
        ]
        self._short_since = min(self._short_since, now) if new else math.inf
        if new and now - self._short_since < VOLUME_WAIT_SECONDS and self._request_volume_space():
            return [t for t in thresholds if t not in new]
        return thresholds

    def _unless_copies_free_memory(self, thresholds: list[Threshold]) -> list[Threshold]:
        """Kill helper programs if memory is low. Omit newly met thresholds meanwhile."""
        now = asyncio.get_running_loop().time()
        low = [t for t in thresholds if t.condition == MEMORY and plan.is_met(t, self._observed)]
        if not low or any(t not in self._low_memory for t in low):
            self._kill_times.clear()
        self._low_memory = low
        if low and not self._has_killed(now, within=KILL_WAIT_SECONDS):
            # Programs that keep starting are killed too, but they cannot postpone the eviction forever.
            rounds = KILL_LIMITS[len(self._kill_times) :]
            if count := self._board.kill_expendable(limit=rounds[0] if rounds else None):
                log.warning("memory is low: killed %d helper programs", count, extra=EXPECTED)
                if rounds:
                    self._kill_times.append(now)
        new = [t for t in low if t not in self._state.met_since]
        return [t for t in thresholds if t not in new] if self._is_freeing_memory(now) else thresholds

    def _is_freeing_memory(self, now: float) -> bool:
        is_scarce = any(2 * self._free_memory <= t.amount.of(self._total_memory) for t in self._low_memory)
        return self._has_killed(now, within=KILL_WAIT_SECONDS if is_scarce else MAX_KILL_WAIT_SECONDS)

    def _has_killed(self, now: float, *, within: float) -> bool:
        return any(now - at < within for at in self._kill_times)

    async def _relieve_pressure(self, threshold: Threshold) -> bool:
        """Free disk space or evict one pod. Return True if a pod was evicted."""
        resource = threshold.resource
        self._events.node_event("EvictionThresholdMet", f"Attempting to reclaim {resource}", warning=True)
        if self._may_free(threshold) and await self._reclaim_disk_space():
            return False
        observed = self._observe()
        now = asyncio.get_running_loop().time()
        if threshold not in self._state.met or (
            threshold.condition == MEMORY and self._is_freeing_memory(now)
        ):
            return False
        victims = {v.pod.metadata.uid: v for v in self._pods() if v.active and not is_critical(v.pod)}
        measured = await self._meter.measure(
            [v.pod for v in victims.values()], disk=threshold.condition == DISK
        )
        usages = []
        for usage in measured:
            # Rank each pod alone first, so that a pod that cannot be ranked does not prevent all evictions.
            with self._errors.isolate(usage.pod, component="eviction"):
                usages += rank([usage], resource)
        if not usages:
            if not self._logged_no_victim:
                log.error("%s is low, and there is no pod to evict", resource, extra=EXPECTED)
            self._logged_no_victim = True
            return False
        usage = rank(usages, resource)[0]
        grace = (
            HARD_GRACE_SECONDS
            if threshold.grace is None
            else max(self._settings.max_pod_grace, HARD_GRACE_SECONDS)
        )
        text = message(threshold, observed[threshold.signal], usage)
        self.evictions[threshold.signal] += 1
        await self._evict(victims[usage.pod.metadata.uid], text, grace)
        self._kill_times.clear()
        return True

    def _may_free(self, threshold: Threshold) -> bool:
        """Return whether image and container cleanup frees space on the disk that `threshold` monitors."""
        has_image_disk = self._board.stats(sensors=False).image_disk_capacity > 0
        return threshold.condition == DISK and (not has_image_disk or threshold.signal.startswith("imagefs."))

    async def _reclaim_disk_space(self) -> bool:
        """Remove unused containers and images. Return True if that ended the disk pressure."""
        for reclaim in self._reclaim:
            try:
                await reclaim()
            except (EdgekubeError, OSError) as error:
                log.warning("cannot free disk space: %s", error)
            self._observe()
            if not any(threshold.condition == DISK for threshold in self._state.met):
                return True
        return False

    async def _evict(self, victim: EvictablePod, text: str, grace: float) -> None:
        pod = victim.pod
        log.warning("evicting pod %s/%s: %s", pod.metadata.namespace, pod.metadata.name, text, extra=EXPECTED)
        self._events.pod_event(pod, EVICTED, text, warning=True)
        victim.terminate(TerminationReason(reason=EVICTED, message=text, grace=grace, disrupted=True))
        for _ in range(int((EVICTION_WAIT_SECONDS + grace) / POLL_SECONDS)):
            if victim.settled:
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _enforce_limits(self, now: float) -> bool:
        """Evict pods that exceed their local storage limits. Return True if any were evicted."""
        if now - self._limits_at < STORAGE_LIMIT_CHECK_SECONDS:
            return False
        limited = {}
        layers_too = False
        for worker in self._pods():
            with self._errors.isolate(worker.pod, component="eviction"):
                if worker.active and has_storage_limits(worker.pod):
                    layers_too |= has_writable_layer_limit(worker.pod)
                    limited[worker.pod.metadata.uid] = worker
        self._limits_at = now
        if not limited:
            return False
        pods = [v.pod for v in limited.values()]
        has_evicted = False
        for usage in await self._meter.measure(pods, disk=True, layers_too=layers_too):
            with self._errors.isolate(usage.pod, component="eviction"):
                if (text := exceeded_limit(usage)) and not is_critical(usage.pod):
                    await self._evict(limited[usage.pod.metadata.uid], text, HARD_GRACE_SECONDS)
                    has_evicted = True
        return has_evicted
