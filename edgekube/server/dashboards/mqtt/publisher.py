"""Keep the retained messages on an MQTT broker in sync with the state of nodes and workloads."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from edgekube.api.resource import Key, key_of
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.reconcile import Controller
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.base import ConnectionState, Disconnected, Message, Rejected, Transport
from edgekube.server.dashboards.mqtt import plan
from edgekube.server.dashboards.mqtt.home_assistant import EXPIRE_SECONDS
from edgekube.server.dashboards.mqtt.topics import (
    FLEET,
    NODE,
    OFFLINE,
    ONLINE,
    ROLLOUT,
    VOLUME,
    WORKLOADS,
    DashboardTopics,
    TopicSubject,
    split_topic,
)
from edgekube.server.health.monitor import ProblemMonitor

REPEAT_SECONDS = EXPIRE_SECONDS / 3
WORKERS = 8
PAUSE_SECONDS = 0.05
"""The pause of each worker after a subject, which limits the rate to 160 subjects per second.

This spreads a thousand nodes over several seconds, which also suits a slow connection.
"""
BATCH_SECONDS = RETRY_SECONDS = 1.0
RIGHTS_RETRY_SECONDS = 20.0
"""The time between attempts while the account lacks a right. A broker does not announce new rights."""
MAX_SUBJECTS = 10_000
MAX_TOPIC_LENGTH = 512
"""Subjects that only the broker reports are not removed if they exceed this limit or `MAX_SUBJECTS`.

An untrusted broker could report any number of them.
"""
ALL_SUBJECTS = TopicSubject("", "")
"""The queue key that resends all messages. The queue merges repeated requests into one."""


def subject_of(kind: str, key: Key) -> TopicSubject:
    """Return the kind and name that identify a node or a workload in MQTT topics."""
    return TopicSubject(kind, f"{key.namespace}.{key.name}" if key.namespace else key.name)


class RetainedPublisher:
    """Publishes the state of nodes and workloads to one MQTT broker as retained messages.

    All messages are published whenever the MQTT client connects or Home Assistant starts. At other times,
    only changed messages are published.

    `caches` maps each kind to a synced cache of Boards (node health summaries), workloads, volumes or staged
    rollouts. The caller must run `transport`, and call `changed` whenever a cached object changes.
    """

    def __init__(
        self,
        transport: Transport,
        topics: DashboardTopics,
        *,
        caches: Mapping[str, Lister[Any]],
        problems: ProblemMonitor,
        server_backup_time: Callable[[], str],
    ) -> None:
        self._transport = transport
        self._topics = topics
        self._caches = caches
        self._problems = problems
        self._server_backup_time = server_backup_time
        self._sent: dict[TopicSubject, dict[str, int]] = {}
        """The hashes of the payloads that the broker has, by subject and topic."""
        self._controller: Controller[TopicSubject] = Controller("mqtt-dashboard", self, workers=WORKERS)
        self._rejections: dict[TopicSubject, str] = {}
        """The error for each subject of which the broker has refused a message."""
        self._has_echo = False
        self._receives_nothing = False
        self._is_withdrawn = False
        self.is_connected = False
        transport.on_connection_change(self._connection_changed)
        transport.subscribe(topics.of(TopicSubject("+", "+"), "availability"), self._availability_received)
        if topics.discovery_prefix:
            transport.subscribe(f"{topics.discovery_prefix}/status", self._status_received)

    @property
    def missing_right(self) -> str:
        """A description of what the broker does not let this account do, or ""."""
        if self._rejections:
            return self._rejections[min(self._rejections)]
        if self._receives_nothing:
            return "the broker delivers no messages to this account, so commands cannot arrive"
        return ""

    def changed(self, subject: TopicSubject) -> None:
        """Schedule an update of the MQTT messages for a node or a workload."""
        if self.is_connected:
            # Jobs and single pods have no topics, but their problems are part of the fleet's state.
            if subject == FLEET or subject.kind in self._caches:
                self._controller.queue.add(subject)
            self._controller.queue.add_after(FLEET, BATCH_SECONDS)

    async def _follow_problems(self) -> None:
        while True:
            old = self._problems.current
            await self._problems.changed.until_changed(lambda: self._problems.current, old)
            new = self._problems.current
            self.changed(FLEET)
            for each in self._subjects() if old.is_complete != new.is_complete else ():
                self.changed(each)
            for subject in {each.subject for each in (*old.items, *new.items)}:
                if subject.name and old.of(subject) != new.of(subject):
                    self.changed(subject_of(subject.kind.lower(), Key(subject.namespace, subject.name)))

    async def _check_delivery(self) -> None:
        """Check that the server's own messages return. Mosquitto accepts even a forbidden subscription."""
        while not self._is_withdrawn:
            self._has_echo = False
            try:
                await self._transport.publish(Message(self._topics.will.topic, ONLINE, retain=True))
                is_sent = True
            except Disconnected:
                is_sent = False
            await asyncio.sleep(RIGHTS_RETRY_SECONDS)
            self._receives_nothing = is_sent and not self._has_echo

    async def run(self) -> None:
        """Publish changes of nodes and workloads to the MQTT broker until canceled."""
        async with TaskGroup() as group:
            group.create_task(self._controller.run())
            group.create_task(self._follow_problems())
            if self._topics.allowed:
                group.create_task(self._check_delivery())
            while True:
                await asyncio.sleep(REPEAT_SECONDS)
                for subject, sent in self._sent.items():
                    sent.pop(self._topics.of(subject, "state"), None)
                    self.changed(subject)

    async def withdraw(self) -> None:
        """Permanently remove this publisher's retained dashboard messages from the MQTT broker.

        The method returns when the messages are removed or when the connection to the broker is lost.
        """
        self._is_withdrawn = True
        self._resend(self._subjects())
        while self._sent and self.is_connected:  # noqa: ASYNC110 - runs only once
            await asyncio.sleep(PAUSE_SECONDS)

    async def reconcile(self, subject: TopicSubject) -> float | None:
        """Publish the changed MQTT messages of one node, one workload or the whole fleet."""
        if subject == ALL_SUBJECTS:
            self._resend(self._subjects())
            return None
        desired = self._plan(subject)
        sent = self._sent.setdefault(subject, {})
        rejection = ""
        for topic, payload in desired.items():
            if sent.get(topic) == hash(payload):
                continue
            sent.pop(topic, None)
            try:
                await self._transport.publish(Message(topic, payload, retain=True))
                sent[topic] = hash(payload)
            except Rejected as error:
                rejection = rejection or str(error)
            except Disconnected:
                return RETRY_SECONDS if self.is_connected else None
        if not any(desired.values()):
            del self._sent[subject]
        # A refused removal is not repeated, because the broker has probably never accepted that topic.
        if rejection and subject in self._sent:
            self._rejections[subject] = rejection
        else:
            self._rejections.pop(subject, None)
        await asyncio.sleep(PAUSE_SECONDS)
        return RIGHTS_RETRY_SECONDS if subject in self._rejections else None

    def _plan(self, subject: TopicSubject) -> plan.Retained:
        if subject == FLEET and not self._is_withdrawn:
            return plan.plan_fleet(
                tuple(self._caches[NODE]),
                {
                    subject_of(kind, key_of(each)): each
                    for kind, cache in self._caches.items()
                    if kind in WORKLOADS
                    for each in cache
                },
                problems=self._problems.current,
                server_backup_time=self._server_backup_time(),
                topics=self._topics,
            )
        found = None if self._is_withdrawn else self._caches[subject.kind].get(subject.key)
        if found is None:
            return plan.plan_removal(subject, self._topics)
        if subject.kind in {NODE, VOLUME} and found.problems:
            # The list may not contain this change yet, and the message would then report no problem.
            self._problems.update()
        problems = self._problems.current
        if subject.kind == NODE:
            return plan.plan_board(found, self._topics, problems=problems)
        if subject.kind == VOLUME:
            return plan.plan_volume(subject, found, problems=problems, topics=self._topics)
        if subject.kind == ROLLOUT:
            return plan.plan_rollout(subject, found, topics=self._topics)
        return plan.plan_workload(subject, found, problems=problems, topics=self._topics)

    def _subjects(self) -> Iterable[TopicSubject]:
        existing = (subject_of(kind, key_of(obj)) for kind, cache in self._caches.items() for obj in cache)
        return (FLEET, *existing, *self._sent)

    def _resend(self, subjects: Iterable[TopicSubject]) -> None:
        for subject in subjects:
            # Use a new dict, so that a publish in progress records its success in the old one.
            self._sent[subject] = {}
            self._controller.queue.add(subject)

    def _connection_changed(self, state: ConnectionState) -> None:
        self.is_connected = state is ConnectionState.CONNECTED
        if self.is_connected:
            self._resend(self._subjects())

    def _availability_received(self, message: Message) -> None:
        self._has_echo = True
        subject, _ = split_topic(message.topic)
        if subject == FLEET and message.payload == OFFLINE:
            # This is the last will of an earlier connection that the broker has only just closed.
            self._resend((FLEET,))
        elif len(self._sent) >= MAX_SUBJECTS or len(message.topic) > MAX_TOPIC_LENGTH:
            return
        elif message.retain and subject.kind in self._caches and subject not in self._sent:
            # The object may have been deleted while this server was not connected.
            self._resend((subject,))

    def _status_received(self, message: Message) -> None:
        if message.payload == ONLINE:
            self._controller.queue.add_after(ALL_SUBJECTS, BATCH_SECONDS)
