"""RetainedPublisher: keeps a broker's retained messages as boards and workloads are. Keys are subjects."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from edgekube.api.resource import Key, key_of
from edgekube.control.object_cache import Lister
from edgekube.control.reconcile import Controller
from edgekube.dashboards.mqtt import plan
from edgekube.dashboards.mqtt.home_assistant import EXPIRE_SECONDS
from edgekube.dashboards.mqtt.topics import (
    FLEET,
    NODE,
    OFFLINE,
    ONLINE,
    DashboardTopics,
    TopicSubject,
    split_topic,
)
from edgekube.transport.base import ConnectionState, Disconnected, Message, Transport

REPEAT_SECONDS = EXPIRE_SECONDS / 3
WORKERS = 8
PAUSE_SECONDS = 0.05
"""160 subjects a second at most: a thousand boards are spread over some seconds, also on a slow link."""
GATHER_SECONDS = RETRY_SECONDS = 1.0
MAX_SUBJECTS = 10_000
MAX_TOPIC_LENGTH = 512
"""Beyond them, subjects that only the broker knows are not removed: it may name any number."""
EVERYTHING = TopicSubject("", "")
"""The key that has all messages sent again: however often it is asked for, it waits once."""


def subject_of(kind: str, key: Key) -> TopicSubject:
    """Return the subject of a board or a workload."""
    return TopicSubject(kind, f"{key.namespace}.{key.name}" if key.namespace else key.name)


class RetainedPublisher:
    """
    Publishes to one broker: everything after each connect and each start of Home Assistant, else what changed.

    `caches` has boards and workloads by kind, synced; the caller says what `changed`, and runs `transport`.
    """

    def __init__(
        self, transport: Transport, topics: DashboardTopics, *, caches: Mapping[str, Lister[Any]]
    ) -> None:
        self._transport = transport
        self._topics = topics
        self._caches = caches
        self._sent: dict[TopicSubject, dict[str, int]] = {}
        """Hashes of the payloads that the broker has, by topic."""
        self._controller: Controller[TopicSubject] = Controller("mqtt-dashboard", self, workers=WORKERS)
        self._is_withdrawn = False
        self.is_connected = False
        transport.on_connection_change(self._connection_changed)
        transport.subscribe(topics.of(TopicSubject("+", "+"), "availability"), self._availability_received)
        if topics.discovery_prefix:
            transport.subscribe(f"{topics.discovery_prefix}/status", self._status_received)

    def changed(self, subject: TopicSubject) -> None:
        """Look at a board or workload again."""
        if self.is_connected:
            self._controller.queue.add(subject)
            self._controller.queue.add_after(FLEET, GATHER_SECONDS)

    async def run(self) -> None:
        """Publish until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._controller.run())
            while True:
                await asyncio.sleep(REPEAT_SECONDS)
                for subject, sent in self._sent.items():
                    sent.pop(self._topics.of(subject, "state"), None)
                    self.changed(subject)

    async def withdraw(self) -> None:
        """Remove all messages for good; returns when that is done, or the connection is lost."""
        self._is_withdrawn = True
        self._repeat(self._subjects())
        while self._sent and self.is_connected:  # noqa: ASYNC110 - two conditions, once
            await asyncio.sleep(PAUSE_SECONDS)

    async def reconcile(self, subject: TopicSubject) -> float | None:
        """Send the messages of a subject that the broker does not have."""
        if subject == EVERYTHING:
            self._repeat(self._subjects())
            return None
        wanted = self._plan(subject)
        sent = self._sent.setdefault(subject, {})
        try:
            for topic, payload in wanted.items():
                if sent.get(topic) != hash(payload):
                    sent.pop(topic, None)
                    await self._transport.publish(Message(topic, payload, retain=True))
                    sent[topic] = hash(payload)
        except Disconnected:
            return RETRY_SECONDS if self.is_connected else None
        if not any(wanted.values()):
            del self._sent[subject]
        await asyncio.sleep(PAUSE_SECONDS)
        return None

    def _plan(self, subject: TopicSubject) -> plan.Retained:
        if subject == FLEET and not self._is_withdrawn:
            return plan.plan_fleet(tuple(self._caches[NODE]), self._topics)
        found = None if self._is_withdrawn else self._caches[subject.kind].get(subject.key)
        if found is None:
            return plan.plan_removal(subject, self._topics)
        if subject.kind == NODE:
            return plan.plan_board(found, self._topics)
        return plan.plan_workload(subject, found, topics=self._topics)

    def _subjects(self) -> Iterable[TopicSubject]:
        there = (subject_of(kind, key_of(obj)) for kind, cache in self._caches.items() for obj in cache)
        return (FLEET, *there, *self._sent)

    def _repeat(self, subjects: Iterable[TopicSubject]) -> None:
        for subject in subjects:
            # A new one: a publish that is under way notes its success in the old.
            self._sent[subject] = {}
            self._controller.queue.add(subject)

    def _connection_changed(self, state: ConnectionState) -> None:
        self.is_connected = state is ConnectionState.CONNECTED
        if self.is_connected:
            self._repeat(self._subjects())

    def _availability_received(self, message: Message) -> None:
        subject, _ = split_topic(message.topic)
        if subject == FLEET and message.payload == OFFLINE:
            # The will of an earlier connection, which the broker has only now given up.
            self._repeat((FLEET,))
        elif len(self._sent) >= MAX_SUBJECTS or len(message.topic) > MAX_TOPIC_LENGTH:
            return
        elif message.retain and subject.kind in self._caches and subject not in self._sent:
            # It may have been removed while nobody could say so.
            self._repeat((subject,))

    def _status_received(self, message: Message) -> None:
        if message.payload == ONLINE:
            self._controller.queue.add_after(EVERYTHING, GATHER_SECONDS)
