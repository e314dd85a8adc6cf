"""Assemble the dashboard components that run only on the elected leader server."""

import asyncio
import time
from collections.abc import Callable, Iterable

from edgekube.api.edge.copy_evidence import CopyAges, no_confirmations
from edgekube.api.edge.problems import ALERT_SECRET_TYPE, CLUSTER_NAMESPACE, SILENCES
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, SECRETS
from edgekube.api.kinds.edgekube_v1 import BOARDS, INTERRUPTIONS, VOLUME_SUMMARIES
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.registry.read_only import ReadOnlyObjects
from edgekube.apiserver.server import ApiServer
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.config.options import ServerOptions
from edgekube.lib.metrics import MetricFamily
from edgekube.lib.supervisor import Component, Runnable, supervise
from edgekube.server.app.dashboards.broker import dashboard_broker_options
from edgekube.server.app.dashboards.mqtt import MqttDashboards
from edgekube.server.health.api_publisher import ApiPublisher, differs_in_metrics_only
from edgekube.server.health.boards import BoardController
from edgekube.server.health.check import Check
from edgekube.server.health.history import UsageHistory
from edgekube.server.health.history_file import HistoryFile
from edgekube.server.health.history_recorder import HistoryRecorder
from edgekube.server.health.interruptions import InterruptionLog
from edgekube.server.health.metrics import collect_metrics, collect_problem_metrics, collect_volume_metrics
from edgekube.server.health.monitor import ProblemMonitor
from edgekube.server.health.servers import ServerChecks
from edgekube.server.health.unclaimed_data import unclaimed_data_check
from edgekube.server.health.unused_data import unused_data_check
from edgekube.server.health.volumes import VolumeSummaryController
from edgekube.server.health.workloads import WorkloadController

ALERTS_USER = "system:edgekube-alerts"
MQTT_USER = "system:edgekube-mqtt"


class Dashboards:
    """Runs the components that provide data to dashboards.

    They serve the read-only resources such as Boards, usage history, metrics and MQTT topics.
    """

    name = "dashboards"

    def __init__(
        self,
        api: ApiServer,
        informers: Informers,
        *,
        options: ServerOptions,
        history_file: HistoryFile,
        servers: ServerChecks,
        object_checks: Iterable[Check] = (),
        server_backup_time: Callable[[], str],
        copy_ages: CopyAges = no_confirmations,
    ) -> None:
        self._api = api
        self._history_file = history_file
        self._is_restored = False
        self.controller = BoardController(informers)
        boards = self.controller.boards
        storage = api.services.registry.storage
        self.history = UsageHistory(boards)
        self._log = InterruptionLog(boards)
        interruptions = self._log.interruptions
        workloads = WorkloadController(informers)
        volumes = VolumeSummaryController(informers, copy_ages=copy_ages)
        self.volume_summaries = volumes.summaries
        checks = [
            *servers.checks(),
            *self.controller.checks(),
            volumes.check(),
            unclaimed_data_check(informers),
            workloads.check(),
            unused_data_check(informers),
            Check(name="namespace sizes", find=api.services.registry.sizes.problems, interval_seconds=30),
            *object_checks,
        ]
        self.problems = ProblemMonitor(checks, informers.of(CONFIG_MAPS, fields=f"metadata.name={SILENCES}"))
        self._parts: tuple[Runnable, ...] = (
            self.controller,
            self.history,
            self._log,
            HistoryRecorder(history_file, self.history, boards=boards, interruptions=interruptions),
            MqttDashboards(
                Client(api.local(User(MQTT_USER, (MASTERS,)))),
                informers,
                boards=boards,
                problems=self.problems,
                diagnose=workloads.problem_of,
                volumes=volumes.summaries,
                server_backup_time=server_backup_time,
                own=dashboard_broker_options(options),
                commanding=lambda key: Client(
                    api.local(User(f"{MQTT_USER}:{key or 'users'}", (MASTERS,))),
                    field_manager="edgekube-mqtt",
                ),
            ),
            ApiPublisher(
                boards, ReadOnlyObjects(storage, BOARDS), name="boards-api", can_wait=differs_in_metrics_only
            ),
            ApiPublisher(interruptions, ReadOnlyObjects(storage, INTERRUPTIONS), name="interruptions-api"),
            volumes,
            ApiPublisher(
                volumes.summaries, ReadOnlyObjects(storage, VOLUME_SUMMARIES), name="volume-summaries-api"
            ),
            workloads,
            servers,
            self.problems,
            self._alerts(informers, options.cluster),
        )

    def _alerts(self, informers: Informers, cluster: str) -> Component:
        """Return the component that sends alerts. It loads their code when the first destination appears."""
        secrets = informers.of(
            SECRETS, fields=f"metadata.namespace={CLUSTER_NAMESPACE},type={ALERT_SECRET_TYPE}"
        )
        changed = asyncio.Event()
        secrets.subscribe(lambda _old, _new: changed.set())

        async def run() -> None:
            if len(secrets) == 0:
                await changed.wait()
            from edgekube.server.alerts.delivery import Delivery  # noqa: PLC0415 - lazy import
            from edgekube.server.alerts.service import Alerts  # noqa: PLC0415 - lazy import

            client = Client(self._api.local(User(ALERTS_USER, (MASTERS,))))
            await Alerts(
                client,
                secrets,
                changed=changed,
                problems=self.problems.update,
                delivery=Delivery(),
                cluster=cluster,
            ).run()

        return Component("alerts", run)

    async def run(self) -> None:
        """Run all dashboard components until canceled."""
        self._api.collectors.append(self._metrics)
        self._api.services.histories[BOARDS] = self.history.encode
        try:
            async with self._history_file.recording:
                if not self._is_restored:
                    saved = await asyncio.to_thread(self._history_file.load)
                    self._is_restored = True
                    self.history.restore(saved.usage)
                    self._log.restore(saved, was_server_down=not self._history_file.was_written)
                await supervise(*self._parts)
        finally:
            self._api.collectors.remove(self._metrics)
            del self._api.services.histories[BOARDS]

    def _metrics(self) -> Iterable[MetricFamily]:
        yield from collect_metrics(self.controller.boards, self.controller.samples)
        yield from collect_problem_metrics(self.problems.update())
        yield from collect_volume_metrics(tuple(self.volume_summaries), now=time.time())
