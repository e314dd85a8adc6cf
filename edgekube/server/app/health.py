"""Check the functions of a server, and publish its problems and repairs through the API."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.store.base import Store
from edgekube.apiserver.store.write_monitor import WriteMonitor
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.typed import Client
from edgekube.config.paths import ServerPaths
from edgekube.lib.problems import HealthCheck, Problem, Problems
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.server.health.servers import PeerProblems, ServerChecks

NOT_WRITABLE = "StoreNotWritable"
NOT_WRITABLE_MESSAGE = "The server cannot write to its store, so the cluster cannot be changed."
MEMBER_NOT_WRITABLE_MESSAGE = "This server cannot write to etcd, so it rejects changes to the cluster."
CONTROLLERS_STUCK = Problem(reason="ControllersStuck", message="The server's controllers do not work.")


class ServerHealthMonitor:
    """Monitors one server. The API server must write through the `store` attribute.

    Args:
        store: The cluster's store.
        problems: The problems of this server.
        name: The name of this server.
        data_dir: The data directory of this server.
        peers: The source of the other servers' problems, or None if there is only one server.
    """

    def __init__(
        self, store: Store, problems: Problems, *, name: str, data_dir: Path, peers: PeerProblems | None
    ) -> None:
        self.store = WriteMonitor(store, key=f"/health/{name}", file=ServerPaths(data_dir).name)
        self._problems = problems
        self._name = name
        self.servers = ServerChecks(name, problems, peers=peers)
        self._not_writable = Problem(
            reason=NOT_WRITABLE,
            message=MEMBER_NOT_WRITABLE_MESSAGE if peers else NOT_WRITABLE_MESSAGE,
            variant="Etcd" if peers else "",
            values={"path": str(data_dir)},
        )

    def mark_started(
        self,
        *,
        broker: Callable[[], Awaitable[str]],
        broker_log: Path,
        controllers: Callable[[], Awaitable[str]],
    ) -> None:
        """Record that the server has started, and register its health checks.

        Args:
            broker: Returns why the MQTT broker delivers no messages, or "" if it works.
            broker_log: The log file of the MQTT broker.
            controllers: Returns why the controllers make no progress, or "" if they do.
        """
        no_delivery = Problem(
            reason="BrokerNotDelivering",
            message="The MQTT broker does not deliver messages, so nodes cannot reach this server.",
            values={"path": str(broker_log)},
        )
        self._problems.mark_started(
            self._name,
            HealthCheck(run=self.store.probe, problem=self._not_writable),
            HealthCheck(run=broker, problem=no_delivery, is_periodic=True),
            HealthCheck(run=controllers, problem=CONTROLLERS_STUCK, is_periodic=True),
        )

    async def run(self, client: Client) -> None:
        """Report failing writes as a problem, and record each repair as an event, until canceled."""
        events = EventBroadcaster(client, time.time)
        recorder = events.recorder("edgekube-server")
        # A server is not an API object, so its events refer to the namespace of the system components.
        about = core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="kube-system"))
        async with LoopGroup() as group:
            group.start(Component("writes", partial(self.store.run, self._problems, self._not_writable)))
            group.start(Component("events", events.run))
            while True:
                await self._problems.changed.until(lambda: self._problems.has_repairs)
                for repair in self._problems.take_repairs():
                    recorder.warning(about, repair.reason, f"Server {self._name}: {repair.message}")
