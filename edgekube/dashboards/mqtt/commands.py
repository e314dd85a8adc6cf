"""Commands of dashboards: cordon, reboot, restart. Each is a patch through the API, answered on the topic `result`."""

import asyncio
import logging
import time
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.edge.boards import REBOOT_ANNOTATION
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

MAX_WAITING = 1000
MAX_PAYLOAD_BYTES = 256
PAUSE_SECONDS = 0.2
"""After each command: it is a write to flash."""
SWITCH = {b"true": True, b"on": True, b"false": False, b"off": False}


def plan_command(message: Message, board: Board | None, *, now: float) -> tuple[AnyResource, dict[str, Any]]:
    """Return the resource and the merge patch that a command stands for; raises BadRequest."""
    subject, command = split_topic(message.topic)
    if command == "restart" and subject.kind in WORKLOADS and all(subject.key):
        annotations = {"kubectl.kubernetes.io/restartedAt": format_time(now)}
        return WORKLOADS[subject.kind], {"spec": {"template": {"metadata": {"annotations": annotations}}}}
    if command == "restart" or subject.kind != NODE or board is None:
        raise BadRequest(f"there is no {subject.kind} {subject.name} to {command}")
    if command == "reboot":
        if not board.is_online:
            raise BadRequest(f"{subject.name} is not connected")
        return NODES, {"metadata": {"annotations": {REBOOT_ANNOTATION: board.boot_id}}}
    wanted = SWITCH.get(message.payload.strip().lower())
    if wanted is None:
        raise BadRequest("the payload must be true or false")
    return NODES, {"spec": {"unschedulable": wanted}}


class CommandHandler:
    """Obeys the commands that `topics` allows, one after the other; of several on one topic the last."""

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
        """Work until cancelled."""
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            while self._waiting:
                await self._obey(self._waiting.pop(next(iter(self._waiting))))
                await asyncio.sleep(PAUSE_SECONDS)

    def _received(self, message: Message) -> None:
        # A retained command would come again with every connect; an empty message only deletes one.
        if (
            message.retain
            or not 0 < len(message.payload) <= MAX_PAYLOAD_BYTES
            or len(message.topic) > 2 * MAX_PAYLOAD_BYTES
        ):
            return
        if self._topics.allows(*split_topic(message.topic)) and len(self._waiting) < MAX_WAITING:
            self._waiting[message.topic] = message
            self._arrived.set()

    async def _obey(self, message: Message) -> None:
        """Run one command, and publish whether it was accepted."""
        (subject, command) = split_topic(message.topic)
        refusal = ""
        try:
            resource, patch = plan_command(message, self._boards.get(subject.key), now=self._clock())
            if resource is DEPLOYMENTS and (await self._client.get(DEPLOYMENTS, subject.key)).spec.paused:
                # kubectl refuses this too, because no pod would restart until the rollout is resumed.
                raise BadRequest("can't restart paused deployment (run rollout resume first)")
            await self._client.patch(resource, subject.key, patch)
            log.info("%s %s: %s, by an MQTT command", subject.kind, subject.key, command)
        except StatusError as error:
            refusal = str(error)
        result = msgspec.json.encode({"command": command, "accepted": not refusal, "message": refusal})
        with suppress(Disconnected):
            await self._transport.publish(Message(self._topics.of(subject, "result"), result))
