"""Publish dashboard data to MQTT brokers that are configured with Secrets.

There are two types of Secret. One describes an external broker to connect to. The other describes a user
account on the server's built-in dashboard broker. That broker runs only while at least one such user exists.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.core_v1 import EVENTS, NODES, SECRETS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import Board, VolumeSummary
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.reconcile import Controller
from edgekube.client.typed import Client
from edgekube.lib.clock import format_time
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import time_limit
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.server.app.dashboards.broker import DashboardBroker
from edgekube.server.broker.mosquitto import BrokerOptions
from edgekube.server.dashboards.mqtt import settings
from edgekube.server.dashboards.mqtt.commands import CommandHandler
from edgekube.server.dashboards.mqtt.publisher import RetainedPublisher, subject_of
from edgekube.server.dashboards.mqtt.settings import (
    BROKER_TYPE,
    NAMESPACE,
    USER_TYPE,
    BrokerSettings,
    InvalidSettings,
)
from edgekube.server.dashboards.mqtt.topics import NODE, ROLLOUT, VOLUME, WORKLOADS, DashboardTopics
from edgekube.server.health.monitor import ProblemMonitor

BUILTIN_BROKER = ""
"""The work queue key of the built-in broker. External brokers use the names of their Secrets."""
WITHDRAW_TIMEOUT_SECONDS = 20.0
RECONNECT_SECONDS = 8.0
POLL_SECONDS = 0.5
POLLS_PER_REPORT = 1200
"""The number of polls after which an unchanged connection state is reported again.

The state is stored in an Event, which would otherwise expire.
"""


@dataclass(frozen=True, slots=True)
class _Bridge:
    publisher: RetainedPublisher
    commands: "asyncio.Task[None]"
    """The task that runs commands. It stops first, because withdrawing the topics can take a long time."""
    tasks: Sequence["asyncio.Task[None]"]


class MqttDashboards:
    """A controller that maintains a connection to each MQTT broker that receives dashboard data.

    Args:
        client: The API client that records the state of each connection in an Event.
        informers: The informers for Secrets, Nodes and workloads.
        boards: The Board objects to publish, each of which summarizes one node's health.
        problems: The source of the list of problems.
        diagnose: Returns the problem of a workload.
        volumes: The summaries of the local volumes.
        server_backup_time: Returns the time of the server's newest backup at the backup destination.
        own: The settings of the server's built-in broker for dashboard clients.
        commanding: A function that takes a broker's name and returns an API client. That client executes the
            commands that arrive from the broker.
    """

    name = "mqtt-dashboards"

    def __init__(
        self,
        client: Client,
        informers: Informers,
        *,
        boards: Lister[Board],
        problems: ProblemMonitor,
        diagnose: Callable[[Subject], Problem | None],
        volumes: Lister[VolumeSummary],
        server_backup_time: Callable[[], str],
        own: BrokerOptions,
        commanding: Callable[[str], Client],
    ) -> None:
        self._client = client
        self._own = own
        self._server_backup_time = server_backup_time
        self._problems = problems
        self._diagnose = diagnose
        self._nodes = informers.of(NODES)
        self._commanding = commanding
        self._caches: dict[str, Lister[Any]] = {
            NODE: boards,
            VOLUME: volumes,
            ROLLOUT: informers.of(STAGED_ROLLOUTS),
            **{kind: informers.of(resource) for kind, resource in WORKLOADS.items()},
        }
        self._brokers, self._users = (
            informers.of(SECRETS, fields=f"metadata.namespace={NAMESPACE},type={kind}")
            for kind in (BROKER_TYPE, USER_TYPE)
        )
        self._bridges: dict[str, _Bridge] = {}
        self._group = LoopGroup()
        self._controller: Controller[str] = Controller(self.name, self)
        self._controller.watch(self._brokers, lambda secret: (secret.metadata.name,))
        self._controller.watch(self._users, lambda _: (BUILTIN_BROKER,))
        for kind, cache in self._caches.items():
            cache.subscribe(partial(self._changed, kind))

    async def run(self) -> None:
        """Maintain the connections to the dashboard brokers until canceled."""
        # Wait for the caches. Otherwise, objects that are not loaded yet would be removed from Home
        # Assistant.
        for cache in (self._nodes, *self._caches.values()):
            await cache.synced.wait()
        # These connections have ended with the previous run.
        for key in self._bridges:
            self._controller.queue.add(key)
        async with LoopGroup() as self._group:
            self._group.start(
                Component("settings", partial(keep_reporting, self._find_invalid, grace_seconds=0))
            )
            await self._controller.run()

    def _find_invalid(self) -> Iterator[Problem]:
        for secret in (*self._brokers, *self._users):
            try:
                _settings_of(secret)
            except InvalidSettings as error:
                yield _problem(secret, str(error), variant="Invalid")

    async def reconcile(self, key: str) -> float | None:
        """Reconnect to the MQTT broker named `key`, using the settings in that broker's Secrets.

        If `key` names the server's built-in broker for dashboard clients, that broker is also restarted. The
        restart closes the sessions of deleted users.
        """
        stored = self._users if key == BUILTIN_BROKER else (self._brokers.get(Key(NAMESPACE, key)),)
        # A finalizer must not keep a deleted account or connection alive.
        sources = [secret for secret in stored if secret and not secret.metadata.deletion_timestamp]
        if old := self._bridges.pop(key, None):
            await self._group.stop(old.commands)
            if not sources:
                with suppress(TimeoutError):
                    async with time_limit(WITHDRAW_TIMEOUT_SECONDS):
                        await old.publisher.withdraw()
            for task in old.tasks:
                await self._group.stop(task)
        valid = [(secret, found) for secret in sources if (found := await self._parse(secret))]
        if valid and key == BUILTIN_BROKER:
            broker = DashboardBroker(self._own, [user for _, user in valid])
            self._connect(key, broker.settings, sources=[secret for secret, _ in valid], broker=broker)
        elif valid:
            self._connect(key, valid[0][1], sources=sources)
        return None

    async def _parse(self, secret: core_v1.Secret) -> Any:
        try:
            return _settings_of(secret)
        except InvalidSettings as error:
            await self._report(secret, ("Invalid", str(error)))
            return None

    def _connect(
        self,
        key: str,
        config: BrokerSettings,
        *,
        sources: Sequence[core_v1.Secret],
        broker: DashboardBroker | None = None,
    ) -> None:
        topics = DashboardTopics(self._own.cluster, config.discovery_prefix, config.allowed)
        transport = open_transport(
            TransportOptions(
                # Use a random ID, because anyone who knows a client ID can disconnect that client.
                brokers=(config.url,),
                client_id=f"edgekube-{secrets.token_hex(7)}",
                username=config.username,
                password=config.password,
                ca_data=config.authority,
                will=topics.will,
                max_reconnect_seconds=RECONNECT_SECONDS,
            )
        )
        publisher = RetainedPublisher(
            transport,
            topics,
            caches=self._caches,
            problems=self._problems,
            server_backup_time=self._server_backup_time,
        )
        commands = CommandHandler(
            transport,
            topics,
            broker=key,
            client=self._commanding(key),
            caches={kind: self._caches[kind] for kind in (NODE, *WORKLOADS)},
            diagnose=self._diagnose,
            nodes=self._nodes,
        )

        def state() -> tuple[str, str]:
            if publisher.is_connected and publisher.missing_right:
                return ("Failed", f"{config.url}: {publisher.missing_right}")
            if publisher.is_connected:
                return (
                    "Connected",
                    f"serving on port {self._own.port}" if broker else f"publishing to {config.url}",
                )
            return (
                ("Failed", f"{config.url}: {transport.last_error}")
                if transport.last_error
                else ("Connecting", config.url)
            )

        def find_problems() -> Iterator[Problem]:
            if publisher.is_connected:
                cause = publisher.missing_right
                variant = "Rights"
            else:
                cause = transport.last_error or "the broker does not respond"
                variant = transport.last_cause
            if cause and broker is None:
                yield _problem(sources[0], f"{config.url}: {cause}", variant=variant).with_values(
                    url=config.url, topics=" and ".join(topics.filters)
                )
            # The built-in broker reports by itself that it cannot start.
            elif cause and broker and broker.up.is_set():
                yield broker.problem.because(f"{config.url}: {cause}")

        name = key or "built-in"
        loops = [
            Component(f"{name}/check", partial(keep_reporting, find_problems, interval_seconds=5)),
            Component(f"{name}/state", partial(self._report_state_changes, sources, state)),
            Component(f"{name}/publisher", publisher.run),
            Component(f"{name}/transport", transport.run),
        ]
        if broker:
            loops.append(Component(f"{name}/broker", broker.run))
        self._bridges[key] = _Bridge(
            publisher,
            self._group.start(Component(f"{name}/commands", commands.run)),
            [self._group.start(each) for each in loops],
        )

    def _changed(self, kind: str, old: Any, new: Any) -> None:
        for bridge in self._bridges.values():
            bridge.publisher.changed(subject_of(kind, key_of(new or old)))

    async def _report_state_changes(
        self, sources: Sequence[core_v1.Secret], state: Callable[[], tuple[str, str]]
    ) -> None:
        while True:
            reported = state()
            for secret in sources:
                await self._report(secret, reported)
            for _ in range(POLLS_PER_REPORT):
                await asyncio.sleep(POLL_SECONDS)
                if state() != reported:
                    break

    async def _report(self, secret: core_v1.Secret, state: tuple[str, str]) -> None:
        """Record the state of an MQTT connection in an Event, which `edgekube mqtt` shows.

        The Event has the same name as the Secret that configures the connection. `state` is the Event's
        reason and message.
        """
        meta = secret.metadata
        now = format_time(time.time())
        about = core_v1.ObjectReference(
            api_version="v1",
            kind="Secret",
            namespace=NAMESPACE,
            name=meta.name,
            uid=meta.uid,
            resource_version=meta.resource_version,
        )
        event = core_v1.Event(
            metadata=meta_v1.ObjectMeta(name=meta.name, namespace=NAMESPACE),
            involved_object=about,
            reason=state[0],
            message=state[1],
            type="Warning" if state[0] in {"Failed", "Invalid"} else "Normal",
            first_timestamp=now,
            last_timestamp=now,
            count=1,
            source=core_v1.EventSource(component=self.name),
        )
        with suppress(StatusError):
            with suppress(NotFound):
                await self._client.delete(EVENTS, key_of(secret))
            await self._client.create(EVENTS, event)


def _settings_of(secret: core_v1.Secret) -> object:
    values = settings.decode_data(secret.data)
    if secret.type == USER_TYPE:
        return settings.parse_user(secret.metadata.name, values)
    return settings.parse_broker(values)


def _problem(secret: core_v1.Secret, message: str, *, variant: str) -> Problem:
    name = secret.metadata.name.removeprefix(settings.BROKER_PREFIX).removeprefix(settings.USER_PREFIX)
    subject = Subject(kind="MqttConnection", name=name)
    return Problem(reason="MqttFailing", message=message, subject=subject, variant=variant)
