"""Run the checks of the leader, and maintain the one list of problems that all views show."""

import asyncio
import logging
import math
import time
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from edgekube.api.edge.problems import CLUSTER, ProblemList, problem_id
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.aio import Signal, wait_for_event
from edgekube.lib.clock import Clock, format_time, parse_time
from edgekube.lib.problems import EXPECTED, Problem, merged
from edgekube.server.health.check import Check
from edgekube.server.health.list_plan import plan_list

log = logging.getLogger(__name__)

BATCH_SECONDS = 0.5
IDLE_SECONDS = 5.0
"""The precision of grace times, intervals and the ends of silences."""
PAUSE_FACTOR = 50
MAX_PAUSE_SECONDS = 20.0
"""After a slow run, a check pauses for PAUSE_FACTOR times its duration, but at most for this time."""
SYNC_SECONDS = 90.0
"""The time after which a check whose inputs are not synced counts as failing."""


def pending(message: str) -> Problem:
    """Return the notice that the list is not complete yet."""
    return Problem(reason="ChecksPending", message=message, subject=CLUSTER)


class _RunningCheck:
    """The findings of one check, and the time on the event loop's clock at which each first appeared."""

    def __init__(self, check: Check, wake: asyncio.Event) -> None:
        self._check = check
        self._wake = wake
        self._found: dict[str, tuple[Problem, float]] = {}
        self._error = ""
        self._created_at = math.inf
        self._first_run_at = math.inf
        self._due_at = -math.inf
        self._paused_until = -math.inf
        for cache in check.inputs:
            cache.subscribe(self._input_changed)

    def _input_changed(self, _old: object, _new: object) -> None:
        self._due_at = -math.inf
        self._wake.set()

    def findings(self, wall_time: float) -> Iterator[Problem]:
        """Run the check if it is due. Yield its lasting findings, and a notice if they may be incomplete."""
        check = self._check
        now = asyncio.get_running_loop().time()
        self._created_at = min(self._created_at, now)
        if not all(cache.synced.is_set() for cache in check.inputs):
            if now - self._created_at < SYNC_SECONDS:
                self._wake.set()
                yield pending("The server is still loading the cluster's objects.")
                return
            self._error = "it cannot load its objects"
        elif now >= max(self._due_at, self._paused_until):
            self._run(now, wall_time)
        if self._error:
            message = f'The check "{check.name}" has failed: {self._error}.'
            yield Problem(reason="ChecksFailing", message=message, subject=CLUSTER)
        for problem, found_at in self._found.values():
            if now - found_at >= check.grace_seconds:
                yield problem
            elif found_at == self._first_run_at:
                # The previous leader may have listed this problem.
                yield pending("The server has just started, and is checking whether some faults last.")

    def _run(self, now: float, wall_time: float) -> None:
        interval = self._check.interval_seconds
        try:
            found = {problem_id(each): each for each in merged(self._check.find())}
        except Exception as error:
            if not self._error:
                log.exception("the check %s has failed", self._check.name, extra=EXPECTED)
            self._error = repr(error)
            interval = IDLE_SECONDS
        else:
            self._error = ""
            self._first_run_at = min(self._first_run_at, now)
            previous = self._found
            self._found = {}
            for key, problem in found.items():
                first, found_at = previous.get(key, (problem, now))
                # A node's clock can show any date.
                since = format_time(
                    began if 0 < (began := parse_time(first.since)) < wall_time else wall_time
                )
                self._found[key] = (replace(problem, since=since), found_at)
        self._due_at = math.inf if interval is None else now + interval
        pause = (asyncio.get_running_loop().time() - now) * PAUSE_FACTOR
        if pause > BATCH_SECONDS:
            self._paused_until = now + min(pause, MAX_PAUSE_SECONDS)


class ProblemMonitor:
    """Keeps the list of problems in `current`, and notifies `changed` whenever it is replaced.

    Args:
        silences: The ConfigMaps that silence problems. See `edgekube.api.edge.problems.SILENCES`.
    """

    name = "problems"

    def __init__(
        self, checks: Sequence[Check], silences: Lister[core_v1.ConfigMap], *, clock: Clock = time.time
    ) -> None:
        self.current = plan_list([pending("The server has just started.")])
        self.changed = Signal()
        self._clock = clock
        self._silences = silences
        self._wake = asyncio.Event()
        # This check finds nothing, but the list is incomplete until the silences are loaded.
        loaded = Check(name="silences", find=tuple, inputs=(silences,))
        self._checks = [_RunningCheck(each, self._wake) for each in (*checks, loaded)]
        self._planned: object = None

    async def run(self) -> None:
        """Keep the list up to date until canceled."""
        while True:
            self._wake.clear()
            self.update()
            await wait_for_event(self._wake, IDLE_SECONDS)
            await asyncio.sleep(BATCH_SECONDS)

    def update(self) -> ProblemList:
        """Run the checks that are due, and return the list. This costs little if nothing has changed."""
        now = self._clock()
        findings = [each for check in self._checks for each in check.findings(now)]
        ends = {each.metadata.namespace: each.data for each in self._silences}
        silenced = set()
        for key in map(problem_id, findings) if ends else ():
            namespace, _, name = key.partition("/")
            end = ends.get(namespace, {}).get(name)
            if end is not None and (not end or parse_time(end) > now):
                silenced.add(key)
        if (findings, silenced) != self._planned:
            self.current = plan_list(findings, silenced)
            self._planned = (findings, silenced)
            self.changed.notify()
        return self.current
