"""Run the probes of all containers periodically, with one timer per probe."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.lib.clock import Clock
from edgekube.lib.tasks import TaskGroup
from edgekube.node.probes.check import Checker, ProbeResult, ProbeTarget
from edgekube.node.probes.state import ProbeHistory, ProbeKind, advance

log = logging.getLogger(__name__)
MAX_ATTEMPTS = 3
"""The limit on runs of a probe that freezes interrupt. Frequent freezes must not hide a hanging container."""


@dataclass(frozen=True, slots=True)
class ProbeKey:
    """Identifies one probe of a running container."""

    container: str
    kind: ProbeKind


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeSpec:
    """A probe and its target. `since` is the container's start time in Unix seconds."""

    probe: core_v1.Probe
    target: ProbeTarget
    since: float


VerdictHandler = Callable[[ProbeKey, ProbeResult, bool | None], None]
"""A callback that runs after each probe.

Its last argument is the new verdict, or None if the verdict did not change.
"""


@dataclass(slots=True)
class _Watch:
    uid: str
    spec: ProbeSpec
    verdict: VerdictHandler
    history: ProbeHistory = ProbeHistory()  # noqa: RUF009 - frozen
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None


async def _never_frozen(_uid: str) -> int:
    return 0


class Prober:
    """Schedules all probes of this node. Probes run only while `run` is active.

    `until_thawed` waits until the pod with a given UID is not frozen, and returns its number of freezes.
    """

    def __init__(
        self, checker: Checker, *, clock: Clock, until_thawed: Callable[[str], Awaitable[int]] = _never_frozen
    ) -> None:
        self._until_thawed = until_thawed
        self._checker = checker
        self._clock = clock
        self._watches: dict[str, dict[ProbeKey, _Watch]] = {}
        self._group: TaskGroup | None = None

    async def run(self) -> None:
        """Run the task group in which probes execute, until this task is canceled."""
        try:
            async with TaskGroup() as group:
                self._group = group
                try:
                    await asyncio.Event().wait()
                finally:
                    # A task group that is shutting down rejects new tasks.
                    self._group = None
        finally:
            for uid in tuple(self._watches):
                self.set_probes(uid, {}, _ignore)

    def set_probes(self, uid: str, specs: Mapping[ProbeKey, ProbeSpec], verdict: VerdictHandler) -> None:
        """Replace the probes of a pod. Probes that remain keep their result history.

        Args:
            uid: The UID of the pod.
            specs: All probes that should run. An empty mapping stops them.
            verdict: Called after each run of a newly added probe.
        """
        watches = self._watches.setdefault(uid, {})
        for key in watches.keys() - specs.keys():
            _stop(watches.pop(key), self._group)
        for key, spec in specs.items():
            if key in watches:
                watches[key].spec = spec
                continue
            watch = watches[key] = _Watch(uid, spec, verdict)
            first = spec.since + float(spec.probe.initial_delay_seconds or 0) - self._clock()
            self._arm(key, watch, max(first, 0.0))
        if not watches:
            del self._watches[uid]

    def _arm(self, key: ProbeKey, watch: _Watch, delay: float) -> None:
        watch.timer = asyncio.get_running_loop().call_later(delay, self._fire, key, watch)

    def _fire(self, key: ProbeKey, watch: _Watch) -> None:
        if self._group is not None:
            watch.task = self._group.create_task(self._run_probe(key, watch), name=f"probe-{key.kind.value}")

    async def _check(self, watch: _Watch) -> ProbeResult:
        """Run a probe, and repeat it if it failed while the pod was frozen for a copy of its volume."""
        for _ in range(MAX_ATTEMPTS):
            freezes = await self._until_thawed(watch.uid)
            result = await self._checker(watch.spec.probe, watch.spec.target)
            if result.success or await self._until_thawed(watch.uid) == freezes:
                break
        return result

    async def _run_probe(self, key: ProbeKey, watch: _Watch) -> None:
        started_at = asyncio.get_running_loop().time()
        try:
            result = await self._check(watch)
        except Exception as error:
            # A bad response from one container must not stop the probes of other containers.
            log.exception("the %s probe raised an exception", key.kind.value)
            result = ProbeResult(success=False, output=str(error))
        previous_verdict = watch.history.verdict
        if not result.unknown:
            watch.history = advance(watch.history, watch.spec.probe, success=result.success)
        changed = watch.history.verdict if watch.history.verdict is not previous_verdict else None
        period = float(watch.spec.probe.period_seconds or 10)
        elapsed = asyncio.get_running_loop().time() - started_at
        # Stop probing a container that is about to be restarted.
        if watch.history.verdict is not False or key.kind is ProbeKind.READINESS:
            self._arm(key, watch, max(period - elapsed, 0.0))
        watch.verdict(key, result, changed)


def _stop(watch: _Watch, group: TaskGroup | None) -> None:
    if watch.timer is not None:
        watch.timer.cancel()
    if watch.task is not None and group is not None:
        group.cancel(watch.task)


def _ignore(_key: ProbeKey, _result: ProbeResult, _verdict: bool | None) -> None:  # noqa: FBT001 - a handler
    """Discard a probe result."""
