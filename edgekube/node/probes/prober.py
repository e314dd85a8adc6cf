"""Prober: runs probes periodically, with one timer each."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from edgekube.api.types import core_v1
from edgekube.lib.clock import Clock
from edgekube.node.probes.check import Checker, ProbeResult, ProbeTarget
from edgekube.node.probes.state import ProbeHistory, ProbeKind, advance

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ProbeKey:
    """A probe of a running container."""

    container: str
    kind: ProbeKind


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeSpec:
    """A probe and its target; `since` is when the container started (Unix seconds)."""

    probe: core_v1.Probe
    target: ProbeTarget
    since: float


VerdictHandler = Callable[[ProbeKey, ProbeResult, bool | None], None]
"""Called after each answer; the last argument is the new verdict, None when it did not change."""


@dataclass(slots=True)
class _Watch:
    spec: ProbeSpec
    verdict: VerdictHandler
    history: ProbeHistory = ProbeHistory()  # noqa: RUF009 - frozen
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None


class Prober:
    """All probes of this node. `run` owns their tasks."""

    def __init__(self, checker: Checker, *, clock: Clock) -> None:
        self._checker = checker
        self._clock = clock
        self._watches: dict[str, dict[ProbeKey, _Watch]] = {}
        self._group: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Own the tasks of running probes until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                try:
                    await asyncio.Event().wait()
                finally:
                    # A group that ends takes no more tasks.
                    self._group = None
        finally:
            for uid in tuple(self._watches):
                self.set_probes(uid, {}, _ignore)

    def set_probes(self, uid: str, specs: Mapping[ProbeKey, ProbeSpec], verdict: VerdictHandler) -> None:
        """Make `specs` the probes of pod `uid`; those that go on keep their count."""
        watches = self._watches.setdefault(uid, {})
        for key in watches.keys() - specs.keys():
            _stop(watches.pop(key))
        for key, spec in specs.items():
            if key in watches:
                watches[key].spec = spec
                continue
            watch = watches[key] = _Watch(spec, verdict)
            first = spec.since + float(spec.probe.initial_delay_seconds or 0) - self._clock()
            self._arm(key, watch, max(first, 0.0))
        if not watches:
            del self._watches[uid]

    def _arm(self, key: ProbeKey, watch: _Watch, delay: float) -> None:
        watch.timer = asyncio.get_running_loop().call_later(delay, self._fire, key, watch)

    def _fire(self, key: ProbeKey, watch: _Watch) -> None:
        if self._group is not None:
            watch.task = self._group.create_task(self._ask(key, watch), name=f"probe-{key.kind.value}")

    async def _ask(self, key: ProbeKey, watch: _Watch) -> None:
        begun = asyncio.get_running_loop().time()
        try:
            answer = await self._checker(watch.spec.probe, watch.spec.target)
        except Exception as error:
            # What a container answers must not end the probes of others.
            log.exception("%s probe", key.kind.value)
            answer = ProbeResult(success=False, output=str(error))
        before = watch.history.verdict
        if not answer.unknown:
            watch.history = advance(watch.history, watch.spec.probe, success=answer.success)
        changed = watch.history.verdict if watch.history.verdict is not before else None
        period = float(watch.spec.probe.period_seconds or 10)
        spent = asyncio.get_running_loop().time() - begun
        # A container that is to be restarted need not be asked while it ends.
        if watch.history.verdict is not False or key.kind is ProbeKind.READINESS:
            self._arm(key, watch, max(period - spent, 0.0))
        watch.verdict(key, answer, changed)


def _stop(watch: _Watch) -> None:
    if watch.timer is not None:
        watch.timer.cancel()
    if watch.task is not None and not watch.task.done():
        watch.task.cancel()


def _ignore(_key: ProbeKey, _answer: ProbeResult, _verdict: bool | None) -> None:  # noqa: FBT001 - a Verdict
    """Nobody listens any more."""
