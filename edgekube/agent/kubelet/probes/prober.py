"""Run the probes of all containers periodically, with one loop per probe."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial

from edgekube.agent.kubelet.common.loops import LoopSet
from edgekube.agent.kubelet.probes.check import Checker, ProbeResult, ProbeTarget
from edgekube.agent.kubelet.probes.state import ProbeHistory, ProbeKind, advance
from edgekube.api.types import core_v1
from edgekube.lib.clock import Clock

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
        self._loops = LoopSet[ProbeKey]()

    async def run(self) -> None:
        """Run the probes until this task is canceled."""
        await self._loops.run()

    def set_probes(self, uid: str, specs: Mapping[ProbeKey, ProbeSpec], verdict: VerdictHandler) -> None:
        """Replace the probes of a pod. Probes that remain keep their result history.

        Args:
            uid: The UID of the pod.
            specs: All probes that should run. An empty mapping stops them.
            verdict: Called after each run of a newly added probe.
        """
        watches = self._watches.setdefault(uid, {})
        for key in watches.keys() - specs.keys():
            del watches[key]
            self._loops.stop(key)
        for key, spec in specs.items():
            if key in watches:
                watches[key].spec = spec
                continue
            watch = watches[key] = _Watch(uid, spec, verdict)
            name = f"{spec.target.container.name}-{key.kind.value}"
            self._loops.start(key, partial(self._keep_probing, key, watch), name=name)
        if not watches:
            del self._watches[uid]

    async def _keep_probing(self, key: ProbeKey, watch: _Watch) -> None:
        now = asyncio.get_running_loop().time
        delay = watch.spec.since + float(watch.spec.probe.initial_delay_seconds or 0) - self._clock()
        # Stop probing a container that is about to be restarted.
        while watch.history.verdict is not False or key.kind is ProbeKind.READINESS:
            await asyncio.sleep(delay)
            started_at = now()
            await self._run_probe(key, watch)
            delay = float(watch.spec.probe.period_seconds or 10) - (now() - started_at)

    async def _check(self, watch: _Watch) -> ProbeResult:
        """Run a probe, and repeat it if it failed while the pod was frozen for a copy of its volume."""
        for _ in range(MAX_ATTEMPTS):
            freezes = await self._until_thawed(watch.uid)
            result = await self._checker(watch.spec.probe, watch.spec.target)
            if result.success or await self._until_thawed(watch.uid) == freezes:
                break
        return result

    async def _run_probe(self, key: ProbeKey, watch: _Watch) -> None:
        try:
            result = await self._check(watch)
        except Exception as error:
            # A bad response from one container must not stop the probes of other containers.
            log.exception("the %s probe raised an exception", key.kind.value)
            result = ProbeResult(success=False, output=str(error))
        history = watch.history
        if not result.unknown:
            history = advance(history, watch.spec.probe, success=result.success)
        watch.verdict(key, result, None if history.verdict is watch.history.verdict else history.verdict)
        # This comes last, so that the next run delivers a verdict again if the callback has failed.
        watch.history = history
