"""Runs one loop for each destination of alerts. Only the leader runs this.

A loop works from memory and saves its status afterward, so alerts do not depend on a writable store.
If the server loses power between a delivery and that write, the message is repeated rather than lost.
"""

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable

import msgspec

from edgekube.api.edge.problems import ProblemList
from edgekube.api.errors import StatusError
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.client.typed import Client
from edgekube.lib.aio import wait_for_event
from edgekube.lib.problems import EXPECTED, Problem, Subject
from edgekube.lib.supervisor import LoopGroup, current_problems
from edgekube.lib.tasks import time_limit
from edgekube.server.alerts import plan
from edgekube.server.alerts.delivery import Delivery, DeliveryError
from edgekube.server.alerts.message import Changes, compose, compose_test
from edgekube.server.alerts.settings import Status, parse_destination

log = logging.getLogger(__name__)

FAILED = "AlertDeliveryFailed"
MISSING = "AppriseMissing"
STEP_SECONDS = 5.0
HEARTBEAT_SECONDS = 60.0
RETRY_SECONDS = (30.0, 30.0, 60.0, 120.0, 300.0)
"""The pause after each consecutive failure. The last one repeats."""
REPORTED_FAILURES = 2
STUCK_SECONDS = 300.0
SAVE_TIMEOUT_SECONDS = 10.0
SAVE_RETRY_SECONDS = 30.0


def _now() -> float:
    return asyncio.get_running_loop().time()


class _Loop(ABC):
    """Serves one destination, reports its failures, and saves its status."""

    def __init__(self, secret: core_v1.Secret, client: Client) -> None:
        self._secret = secret
        self._client = client
        self._destination = parse_destination(secret.metadata.name, secret.data)
        self.name = self._destination.name
        self._subject = Subject(kind="Alert", name=self.name)
        self._status = self._destination.status
        self._saved = self._status
        self._test = self._destination.test
        self._wake = asyncio.Event()
        self._failures = 0
        self._next_attempt = -math.inf
        self._next_save = -math.inf

    def request_test(self, test: str) -> None:
        if test != self._test:
            self._test = test
            self._wake.set()

    async def run(self) -> None:
        try:
            while True:
                self._wake.clear()
                test = self._test
                await self._step(is_test=test not in {"", self._status.test})
                self._status = msgspec.structs.replace(self._status, test=test)
                await self._save()
                await wait_for_event(self._wake, STEP_SECONDS)
        finally:
            current_problems().clear(FAILED, key=self.name)

    @abstractmethod
    async def _step(self, *, is_test: bool) -> None:
        """Contact the destination if that is due, and update `_status`."""

    def _record_attempt(self, error: str) -> None:
        self._status = msgspec.structs.replace(self._status, error=error)
        self._failures = self._failures + 1 if error else 0
        if self._failures >= REPORTED_FAILURES:
            message = f"The last attempt failed because {error}."
            problem = Problem(reason=FAILED, subject=self._subject, message=message)
            current_problems().report(problem, key=self.name)
        else:
            current_problems().clear(FAILED, key=self.name)

    async def _save(self) -> None:
        if self._status == self._saved or _now() < self._next_save:
            return
        patch = {
            "metadata": {"uid": self._secret.metadata.uid},
            "data": {"status": msgspec.json.encode(self._status)},
        }
        try:
            async with time_limit(SAVE_TIMEOUT_SECONDS):
                await self._client.patch(SECRETS, key_of(self._secret), patch)
        except (StatusError, TimeoutError) as error:
            log.warning("cannot save the status of the alert %s: %r", self.name, error, extra=EXPECTED)
            self._next_save = _now() + SAVE_RETRY_SECONDS
        else:
            self._saved = self._status


class _Messages(_Loop):
    def __init__(
        self,
        secret: core_v1.Secret,
        client: Client,
        *,
        delivery: Delivery,
        problems: Callable[[], ProblemList],
        cluster: str,
    ) -> None:
        super().__init__(secret, client)
        self._delivery = delivery
        self._problems = problems
        self._cluster = cluster
        self._state = plan.restore(self._status)
        self._url = ""
        self._last_step = _now()

    @property
    def is_working(self) -> bool:
        return not self._status.error and _now() - self._last_step < STUCK_SECONDS

    async def _step(self, *, is_test: bool) -> None:
        # A message about this destination's own failure would be false by the time that it arrives.
        others = tuple(each for each in self._problems().items if each.subject != self._subject)
        self._state, changes = plan.plan(self._state, ProblemList(others), now=_now())
        # Only a delivery shows that a destination works, so a test stands in if there is nothing to send.
        is_unproven = self._status.error != "" and not self._state.waiting
        is_due = (changes or is_unproven) and _now() >= self._next_attempt
        if is_test or (is_due and self._delivery.is_installed()):
            await self._send(None if is_test else changes)
        if self._state.gone != self._status.gone:
            self._copy_state()
        self._last_step = _now()

    async def _send(self, changes: Changes | None) -> None:
        message = compose(changes, self._cluster) if changes else compose_test(self._cluster)
        try:
            self._url = self._url or await self._delivery.resolve(self._destination.url)
            await self._delivery.send(self._url, message)
        except DeliveryError as error:
            self._next_attempt = _now() + RETRY_SECONDS[min(self._failures, len(RETRY_SECONDS) - 1)]
            self._record_attempt(str(error))
        else:
            self._next_attempt = _now()
            self._record_attempt("")
            if changes:
                self._state = plan.delivered(self._state, changes, now=_now())
        self._copy_state()

    def _copy_state(self) -> None:
        self._status = msgspec.structs.replace(
            self._status,
            sent=self._state.notices(plan.Stage.SENT),
            unsent=self._state.notices(plan.Stage.UNSENT),
            gone=self._state.gone,
        )


class _Heartbeats(_Loop):
    def __init__(
        self, secret: core_v1.Secret, client: Client, *, delivery: Delivery, obstacle: Callable[[], str]
    ) -> None:
        super().__init__(secret, client)
        self._delivery = delivery
        self._obstacle = obstacle

    async def _step(self, *, is_test: bool) -> None:
        if not is_test and _now() < self._next_attempt:
            return
        if obstacle := self._obstacle():
            self._status = Status(error=f"the heartbeat is paused while {obstacle}")
            return
        self._next_attempt = _now() + HEARTBEAT_SECONDS
        try:
            await self._delivery.ping(self._destination.url)
        except DeliveryError as error:
            self._record_attempt(str(error))
        else:
            self._record_attempt("")


class Alerts:
    """Starts and stops the loops as their Secrets come and go.

    Args:
        secrets: The Secrets of the destinations.
        changed: An event that the caller sets whenever one of them changes.
        problems: Runs the checks that are due, and returns the cluster's list of problems.
        cluster: The name with which the title of each message starts.
    """

    def __init__(
        self,
        client: Client,
        secrets: Lister[core_v1.Secret],
        *,
        changed: asyncio.Event,
        problems: Callable[[], ProblemList],
        delivery: Delivery,
        cluster: str,
    ) -> None:
        self._client = client
        self._secrets = secrets
        self._changed = changed
        self._problems = problems
        self._delivery = delivery
        self._cluster = cluster
        self._loops: dict[object, tuple[_Loop, asyncio.Task[None]]] = {}

    async def run(self) -> None:
        """Send alerts and heartbeats until canceled."""
        await self._secrets.synced.wait()
        try:
            async with LoopGroup() as group:
                while True:
                    self._changed.clear()
                    await self._reconcile(group)
                    await wait_for_event(self._changed, STEP_SECONDS if self._loops else None)
        finally:
            self._loops.clear()
            current_problems().clear(MISSING)

    async def _reconcile(self, group: LoopGroup) -> None:
        desired = {}
        for secret in self._secrets:
            if not secret.metadata.deletion_timestamp:
                destination = parse_destination(secret.metadata.name, secret.data)
                desired[secret.metadata.uid, destination.url, destination.is_heartbeat] = secret, destination
        for removed in self._loops.keys() - desired.keys():
            await group.stop(self._loops.pop(removed)[1])
        for key, (secret, destination) in desired.items():
            if key not in self._loops:
                loop = self._create_loop(secret, is_heartbeat=destination.is_heartbeat)
                self._loops[key] = loop, group.start(loop)
            self._loops[key][0].request_test(destination.test)
        if self._senders() and not self._delivery.is_installed():
            current_problems().report(
                Problem(
                    reason=MISSING,
                    subject=Subject(kind="Server", name=current_problems().name),
                    message="The program apprise is not installed.",
                )
            )
        else:
            current_problems().clear(MISSING)

    def _create_loop(self, secret: core_v1.Secret, *, is_heartbeat: bool) -> _Loop:
        if is_heartbeat:
            return _Heartbeats(secret, self._client, delivery=self._delivery, obstacle=self._obstacle)
        return _Messages(
            secret, self._client, delivery=self._delivery, problems=self._problems, cluster=self._cluster
        )

    def _senders(self) -> list[_Messages]:
        return [loop for loop, _ in self._loops.values() if isinstance(loop, _Messages)]

    def _obstacle(self) -> str:
        """Return why a new problem would not reach the owner now, or "" if it would."""
        if not self._problems().is_complete:
            return "the server has not finished its checks"
        # One destination is enough, because it also receives the failures of the others.
        senders = self._senders()
        if senders and not (self._delivery.is_installed() and any(each.is_working for each in senders)):
            return "no alert can be delivered"
        return ""
