"""Run the cordon, reboot and restart commands that dashboards send over MQTT.

Each command becomes a patch through the API server. Its outcome is published on the `result` topic.
"""

import asyncio
import logging
import time
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge.board_annotations import REBOOT_ANNOTATION
from edgekube.api.errors import BadRequest, StatusError
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import AnyResource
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
BOOLEAN_PAYLOADS = {b"true": True, b"on": True, b"false": False, b"off": False}


def plan_command(message: Message, board: Board | None, *, now: float) -> tuple[AnyResource, dict[str, Any]]:
    """Translate a dashboard's MQTT command into an API resource and a merge patch for it.

    Args:
        message: The MQTT message. Its topic names the command, and the node or workload that it applies to.
        board: The health summary of the node that the topic names, or None if there is none.
        now: The current time in Unix seconds.

    Raises:
        BadRequest: The node or workload does not exist, the payload is invalid, or the node to reboot is
            offline.
    """
    subject, command = split_topic(message.topic)
    if command == "restart" and subject.kind in WORKLOADS and all(subject.key):
        annotations = {"kubectl.kubernetes.io/restartedAt": format_time(now)}
        return WORKLOADS[subject.kind], {"spec": {"template": {"metadata": {"annotations": annotations}}}}
    if command == "restart" or subject.kind != NODE or board is None:
        raise BadRequest(f"there is no {subject.kind} {subject.name} to {command}")
    if command == "reboot":
        if not board.is_online:
            raise BadRequest(f"cannot reboot the node: {subject.name} is not connected")
        return NODES, {"metadata": {"annotations": {REBOOT_ANNOTATION: board.boot_id}}}
    unschedulable = BOOLEAN_PAYLOADS.get(message.payload.strip().lower())
    if unschedulable is None:
        raise BadRequest("the payload must be true or false for the MQTT command cordon")
    return NODES, {"spec": {"unschedulable": unschedulable}}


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
            resource, patch = plan_command(message, self._boards.get(subject.key), now=self._clock())
            if resource is DEPLOYMENTS and (await self._client.get(DEPLOYMENTS, subject.key)).spec.paused:
                # kubectl refuses this too, because no pod would restart until the rollout is resumed.
                raise BadRequest("can't restart paused deployment (run rollout resume first)")
            await self._client.patch(resource, subject.key, patch)
            log.info("%s %s: ran the MQTT command %s", subject.kind, subject.key, command)
        except StatusError as error:
            refusal = str(error)
        result = msgspec.json.encode({"command": command, "accepted": not refusal, "message": refusal})
        with suppress(Disconnected):
            await self._transport.publish(Message(self._topics.of(subject, "result"), result))
