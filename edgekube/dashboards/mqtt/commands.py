"""Run the cordon, reboot and restart commands that dashboards send over MQTT.

Each command becomes a patch through the API server. Its outcome is published on the `result` topic.

MQTT cannot show that a message is new. A bridge sends its retained messages again whenever it reconnects,
possibly without the retain flag, and it repeats unacknowledged messages. Each payload therefore ends with the
time at which it was sent. The patch records that time on the object, and only a later command is run. The
record survives a restart and a change of the leader, and it covers a command that arrives from two brokers.
"""

import asyncio
import logging
import re
import time
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge.board_annotations import MQTT_COMMAND_ANNOTATIONS, REBOOT_ANNOTATION
from edgekube.api.errors import BadRequest, Conflict, StatusError
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import AnyResource, Object
from edgekube.api.types import apps_v1
from edgekube.client.typed import Client
from edgekube.control.object_cache import Lister
from edgekube.dashboards.mqtt.settings import SHORT_FORMS
from edgekube.dashboards.mqtt.topics import NODE, WORKLOADS, DashboardTopics, TopicSubject, split_topic
from edgekube.lib.clock import Clock, format_time
from edgekube.transport.base import Disconnected, Message, Transport

log = logging.getLogger(__name__)

MAX_PENDING_COMMANDS = 1000
MAX_PAYLOAD_BYTES = 256
PAUSE_SECONDS = 0.2
"""The pause after each command, which limits the rate of flash writes."""
MAX_AGE_SECONDS = 300
"""The largest accepted difference between the time in a command and the server's clock."""
CONFLICT_RETRIES = 4
BOOLEAN_VALUES = {"true": True, "on": True, "false": False, "off": False}
_TIME = re.compile(r"[0-9]{1,12}(\.[0-9]+)?")


def resource_of(subject: TopicSubject, command: str) -> AnyResource:
    """Return the API resource that a command changes. Raise BadRequest if it does not suit the subject."""
    if command == "restart" and subject.kind in WORKLOADS and all(subject.key):
        return WORKLOADS[subject.kind]
    if command != "restart" and subject.kind == NODE and subject.name:
        return NODES
    raise BadRequest(f"there is no {subject.kind} {subject.name} to {command}")


def plan_command(message: Message, target: Object, *, board: Board | None, now: float) -> dict[str, Any]:
    """Translate a dashboard's MQTT command into a merge patch.

    Args:
        message: The MQTT message. Its topic names the command, and the node or workload that it applies to.
        target: The current Node or workload. The patch applies only to this version of it.
        board: The health summary of the node that the topic names, or None if there is none.
        now: The current time in Unix seconds.

    Raises:
        BadRequest: The payload is invalid, the command is not new, or the target cannot run it now.
    """
    subject, command = split_topic(message.topic)
    value, _, sent_at = message.payload.decode(errors="replace").strip().lower().rpartition(" ")
    annotation = MQTT_COMMAND_ANNOTATIONS[command]
    _check_time(sent_at, target.metadata.annotations.get(annotation, ""), now=now)
    annotations = {annotation: sent_at}
    spec: dict[str, Any] = {}
    if command == "restart":
        if isinstance(target, apps_v1.Deployment) and target.spec.paused:
            # kubectl refuses this too, because no pod would restart until the rollout is resumed.
            raise BadRequest("can't restart paused deployment (run rollout resume first)")
        restarted = {"kubectl.kubernetes.io/restartedAt": format_time(now)}
        spec["template"] = {"metadata": {"annotations": restarted}}
    elif command == "reboot":
        if board is None or not board.is_online:
            raise BadRequest(f"cannot reboot the node: {subject.name} is not connected")
        annotations[REBOOT_ANNOTATION] = board.boot_id
    elif value in BOOLEAN_VALUES:
        spec["unschedulable"] = BOOLEAN_VALUES[value]
    else:
        raise BadRequest("the payload must start with true or false for the MQTT command cordon")
    metadata = {"resourceVersion": target.metadata.resource_version, "annotations": annotations}
    return {"metadata": metadata, "spec": spec}


def _check_time(sent_at: str, last_run: str, *, now: float) -> None:
    """Raise BadRequest unless a command is recent, and was sent after the last one that ran."""
    if not _TIME.fullmatch(sent_at):
        raise BadRequest(
            f'the payload must end with the current Unix time in seconds, as in "true {now:.0f}", so that '
            "the command cannot run twice"
        )
    if abs(float(sent_at) - now) > MAX_AGE_SECONDS:
        raise BadRequest(
            f"the time in the payload differs from the server's clock ({now:.0f}) by more than "
            f"{MAX_AGE_SECONDS} seconds. Send a new command, or correct the sender's clock"
        )
    # A recorded time far in the future comes from a wrong clock, and must not block all commands.
    if _TIME.fullmatch(last_run) and float(sent_at) <= float(last_run) <= now + MAX_AGE_SECONDS:
        raise BadRequest("this command or a later one has already run. Send it with the current time")


class CommandHandler:
    """Runs the commands that dashboards send over MQTT, one at a time.

    Only the commands that `topics` allows are run. If several commands are pending on one topic, only the
    latest is run.
    """

    def __init__(
        self,
        transport: Transport,
        topics: DashboardTopics,
        *,
        client: Client,
        boards: Lister[Board],
        clock: Clock = time.time,
    ) -> None:
        self._transport = transport
        self._topics = topics
        self._client = client
        self._boards = boards
        self._clock = clock
        self._waiting: dict[str, Message] = {}
        self._arrived = asyncio.Event()
        for command in SHORT_FORMS if topics.allowed else ():
            transport.subscribe(topics.of(TopicSubject("+", "+"), command), self._received)

    async def run(self) -> None:
        """Run the commands that arrive from dashboards over MQTT until canceled."""
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            while self._waiting:
                await self._run_command(self._waiting.pop(next(iter(self._waiting))))
                await asyncio.sleep(PAUSE_SECONDS)

    def _received(self, message: Message) -> None:
        # Ignore retained commands, which would repeat on every connect, and the empty messages that delete
        # them.
        if (
            message.retain
            or not 0 < len(message.payload) <= MAX_PAYLOAD_BYTES
            or len(message.topic) > 2 * MAX_PAYLOAD_BYTES
        ):
            return
        if self._topics.allows(*split_topic(message.topic)) and len(self._waiting) < MAX_PENDING_COMMANDS:
            self._waiting[message.topic] = message
            self._arrived.set()

    async def _run_command(self, message: Message) -> None:
        """Run one MQTT command from a dashboard, and publish whether it was accepted."""
        (subject, command) = split_topic(message.topic)
        refusal = ""
        try:
            await self._patch(resource_of(subject, command), subject, message=message)
            log.info("%s %s: ran the MQTT command %s", subject.kind, subject.key, command)
        except StatusError as error:
            refusal = str(error)
        result = msgspec.json.encode({"command": command, "accepted": not refusal, "message": refusal})
        with suppress(Disconnected):
            await self._transport.publish(Message(self._topics.of(subject, "result"), result))

    async def _patch(self, resource: AnyResource, subject: TopicSubject, *, message: Message) -> None:
        async def attempt() -> None:
            target = await self._client.get(resource, subject.key)
            patch = plan_command(message, target, board=self._boards.get(subject.key), now=self._clock())
            await self._client.patch(resource, subject.key, patch)

        for _ in range(CONFLICT_RETRIES):
            with suppress(Conflict):
                return await attempt()
        return await attempt()
