"""Run the cordon, reboot and restart commands that dashboards send over MQTT.

Each command becomes a patch through the API server, and gets a result on the `result` topic. A reboot or a
restart takes time, so it first gets the result `accepted`. The handler then follows it until it has succeeded
or failed. `command_plan` makes the decisions.

The patch also records such a command on its Node or workload, until the final result has been sent. After a
restart or a change of the leader, the handler finds these records and continues to follow the commands.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

import msgspec

from edgekube.api.edge.board_annotations import MQTT_PENDING_ANNOTATION, REBOOT_ANNOTATION
from edgekube.api.errors import Conflict, NotFound, StatusError
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import AnyResource, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.protocol.base import Disconnected, Message, Transport
from edgekube.server.dashboards.mqtt.command_plan import (
    MAX_PAYLOAD_BYTES,
    Outcome,
    PendingCommand,
    Refused,
    check_command,
    pending_command,
    plan_command,
    plan_reboot_outcome,
    plan_restart_outcome,
    reboot_failure,
)
from edgekube.server.dashboards.mqtt.messages import CommandResult, Fault, Refusal
from edgekube.server.dashboards.mqtt.publisher import subject_of
from edgekube.server.dashboards.mqtt.topics import (
    ANSWERED_COMMANDS,
    NODE,
    WORKLOADS,
    DashboardTopics,
    TopicSubject,
    split_topic,
)
from edgekube.server.health.pod_failures import MAX_MESSAGE, printable

log = logging.getLogger(__name__)

MAX_PENDING_COMMANDS = 1000
"""The limit for the commands that wait or are followed, and also for the refusals that wait to be sent."""
MAX_TOPIC_LENGTH = 512
PAUSE_SECONDS = 0.2
"""The pause after each command, which limits the rate of flash writes."""
POLL_SECONDS = 0.5
WRITE_TIMEOUT_SECONDS = 30.0
COMPLETION_TIMEOUT_SECONDS = 600.0
RESUME_DELAY_SECONDS = 30.0
"""The time that dashboards get to reconnect to a restarted broker before earlier commands get results."""
CONFLICT_RETRIES = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class _Running:
    """A reboot or a restart that was accepted and has not finished.

    Attributes:
        generation: The generation that a restart gave its workload, or a later one.
    """

    message: Message
    pending: PendingCommand
    generation: int


class CommandHandler:
    """Runs the commands that dashboards send over MQTT, in order, and publishes their results.

    Args:
        topics: The MQTT topics, which also define the allowed commands.
        broker: The name of the broker, which distinguishes its pending commands from those of other brokers.
        client: The API client that applies the commands.
        caches: The cache of Boards (node health summaries) or workloads, by the kind in a topic.
        diagnose: Returns the problem of a workload.
        nodes: The Nodes, on which agents report that they cannot reboot.
    """

    def __init__(
        self,
        transport: Transport,
        topics: DashboardTopics,
        *,
        broker: str,
        client: Client,
        caches: Mapping[str, Lister[Any]],
        diagnose: Callable[[Subject], Problem | None],
        nodes: Lister[core_v1.Node],
        clock: Clock = time.time,
    ) -> None:
        self._transport = transport
        self._topics = topics
        self._broker = broker
        self._client = client
        self._caches = caches
        self._diagnose = diagnose
        self._nodes = nodes
        self._clock = clock
        self._waiting: asyncio.Queue[tuple[Message, AnyResource]] = asyncio.Queue(MAX_PENDING_COMMANDS)
        self._results: asyncio.Queue[Message] = asyncio.Queue(2 * MAX_PENDING_COMMANDS)
        self._unfinished = 0
        for command in ANSWERED_COMMANDS:
            transport.subscribe(topics.of(TopicSubject("+", "+"), command), self._received)

    async def run(self) -> None:
        """Run the commands that arrive from dashboards over MQTT until canceled."""
        interrupted = tuple(self._interrupted())
        self._unfinished = self._waiting.qsize() + len(interrupted)
        async with TaskGroup() as group:
            group.create_task(self._publish_results())
            for each in interrupted:
                group.create_task(self._follow(each, delay_seconds=RESUME_DELAY_SECONDS))
            while True:
                if running := await self._start(*await self._waiting.get()):
                    group.create_task(self._follow(running))
                else:
                    self._unfinished -= 1
                await asyncio.sleep(PAUSE_SECONDS)

    def _interrupted(self) -> Iterator[_Running]:
        """Yield the commands from this broker that an earlier handler accepted and did not finish."""
        for kind, cache in {**self._caches, NODE: self._nodes}.items():
            for target in cache:
                if (pending := pending_command(target)) and pending.broker == self._broker:
                    subject = subject_of(kind, key_of(target))
                    topic = self._topics.of(subject, "reboot" if kind == NODE else "restart")
                    yield _Running(
                        message=Message(topic, pending.request.encode()),
                        pending=pending,
                        generation=target.metadata.generation or 0,
                    )

    def _received(self, message: Message) -> None:
        if len(message.topic) > MAX_TOPIC_LENGTH:
            return
        try:
            resource = check_command(message, self._topics)
        except Refused as error:
            refusal = error.outcome
        else:
            if self._unfinished < MAX_PENDING_COMMANDS:
                self._unfinished += 1
                self._waiting.put_nowait((message, resource))
                return
            refusal = Outcome(
                "refused", Refusal.BUSY, "Too many commands are in progress. Send it again later."
            )
        # Half of the queue is reserved, so that a flood of refusals cannot displace other results.
        if self._results.qsize() < MAX_PENDING_COMMANDS:
            self._results.put_nowait(self._result(message, refusal))

    async def _start(self, message: Message, resource: AnyResource) -> _Running | None:
        """Apply a command and report the result. Return None unless the command has to be followed."""
        subject, command = split_topic(message.topic)
        running = None
        try:
            async with time_limit(WRITE_TIMEOUT_SECONDS):
                patched = await self._patch(resource, subject, message=message)
        except (Refused, StatusError, TimeoutError) as error:
            outcome = _outcome_of(error)
        else:
            log.info("%s %s: ran the MQTT command %s", subject.kind, subject.key, command)
            if isinstance(patched, core_v1.Node) and command == "cordon":
                state = "cordoned" if patched.spec.unschedulable else "uncordoned"
                outcome = Outcome("succeeded", "", f"The node is {state}.")
            else:
                outcome = Outcome("accepted", "", f"The {command} was requested.")
                if pending := pending_command(patched):
                    running = _Running(
                        message=message, pending=pending, generation=patched.metadata.generation or 0
                    )
        await self._results.put(self._result(message, outcome))
        return running

    async def _patch(self, resource: AnyResource, subject: TopicSubject, *, message: Message) -> Object:
        async def attempt() -> Object:
            target = await self._client.get(resource, subject.key)
            board = self._caches[NODE].get(subject.key)
            patched: Object = await self._client.patch(
                resource,
                subject.key,
                plan_command(message, target, board=board, broker=self._broker, now=self._clock()),
            )
            return patched

        for _ in range(CONFLICT_RETRIES):
            with suppress(Conflict):
                return await attempt()
        return await attempt()

    async def _follow(self, running: _Running, *, delay_seconds: float = 0.0) -> None:
        """Wait until a reboot or a restart has finished, and report its result."""
        subject, _ = split_topic(running.message.topic)
        await asyncio.sleep(delay_seconds)
        deadline = asyncio.get_running_loop().time() + COMPLETION_TIMEOUT_SECONDS
        while (outcome := self._outcome(subject, running, deadline=deadline)) is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        if subject.kind == NODE and outcome.status == "failed":
            # The node must not reboot by surprise later.
            with suppress(StatusError):
                await self._client.patch(
                    NODES, subject.key, {"metadata": {"annotations": {REBOOT_ANNOTATION: None}}}
                )
        await self._results.put(self._result(running.message, outcome))
        await self._results.join()
        await self._forget(subject, running.pending)
        self._unfinished -= 1

    async def _forget(self, subject: TopicSubject, pending: PendingCommand) -> None:
        """Remove the record of a finished command, unless a later command has replaced it."""
        resource = WORKLOADS.get(subject.kind, NODES)
        # If the record stays, the only effect is that the next handler repeats the result.
        with suppress(StatusError):
            for _ in range(CONFLICT_RETRIES):
                target = await self._client.get(resource, subject.key)
                if pending_command(target) != pending:
                    return
                metadata = {
                    "resourceVersion": target.metadata.resource_version,
                    "annotations": {MQTT_PENDING_ANNOTATION: None},
                }
                with suppress(Conflict):
                    await self._client.patch(resource, subject.key, {"metadata": metadata})
                    return

    def _outcome(self, subject: TopicSubject, running: _Running, *, deadline: float) -> Outcome | None:
        current = self._caches[subject.kind].get(subject.key)
        is_overdue = asyncio.get_running_loop().time() >= deadline
        if subject.kind == NODE:
            return plan_reboot_outcome(
                current,
                boot_id=running.pending.boot_id,
                failure=reboot_failure(self._nodes.get(subject.key), started_at=running.pending.started_at),
                is_overdue=is_overdue,
            )
        return plan_restart_outcome(
            current,
            generation=running.generation,
            problem=self._diagnose(subject.in_problems),
            started_at=running.pending.started_at,
            is_overdue=is_overdue,
        )

    def _result(self, message: Message, outcome: Outcome) -> Message:
        subject, command = split_topic(message.topic)
        result = CommandResult(
            command=command,
            request=message.payload[:MAX_PAYLOAD_BYTES].decode(errors="replace"),
            status=outcome.status,
            reason=outcome.reason,
            message=outcome.message,
            time=format_time(self._clock()),
        )
        return Message(self._topics.of(subject, "result"), msgspec.json.encode(result))

    async def _publish_results(self) -> None:
        while True:
            result = await self._results.get()
            try:
                while True:
                    with suppress(Disconnected):
                        await self._transport.publish(result)
                        break
                    await asyncio.sleep(POLL_SECONDS)
            finally:
                self._results.task_done()


def _outcome_of(error: Refused | StatusError | TimeoutError) -> Outcome:
    """Return the outcome of a command that could not be applied."""
    if isinstance(error, Refused):
        return error.outcome
    if isinstance(error, TimeoutError):
        return Outcome("failed", Fault.SERVER_ERROR, "The server did not store the change in time.")
    message = printable(str(error), MAX_MESSAGE)
    if isinstance(error, Conflict) or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return Outcome("failed", Fault.SERVER_ERROR, message)
    return Outcome("refused", Refusal.NOT_FOUND if isinstance(error, NotFound) else Refusal.REJECTED, message)
