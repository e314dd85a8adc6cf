"""Combines the features that keep a node working while it is offline.

The node stores events and metrics for later delivery, and runs the CronJobs that are pinned to it.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.offline.backlog import Backlog
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.link import NodeLink
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.checked import mirror_exists
from edgekube.lib.supervisor import Component, supervise

if TYPE_CHECKING:
    from edgekube.agent.kubelet.offline.cron_jobs import OfflineRuns


class Autonomy:
    """Stores events and metrics, and runs this node's CronJobs, while the node is offline.

    Create this object before the server connection and the kubelet start. The kubelet receives `offline_run`
    and the `record_*` methods of `backlog` as hooks. Few nodes have CronJobs that are pinned to them, so the
    CronJob code is imported on first use.
    """

    def __init__(self, link: NodeLink, config: KubeletConfig, *, facts: BoardFacts, clock: Clock) -> None:
        self._link = link
        self._node_name = config.node_name
        self._clock = clock
        self._events = EventRecorder(link.reporter, config.node_name)
        self.backlog = Backlog(
            link, file=config.data_dir / "backlog", facts=facts, events=self._events, clock=clock
        )
        self._runs_file = config.data_dir / "cron-jobs.json"
        self._runs = self._load_runs() if mirror_exists(self._runs_file) else None
        self._has_cron_pods = asyncio.Event()
        link.cache.cron_pods.subscribe(lambda _old, _new: self._has_cron_pods.set())

    def offline_run(self, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Return the pod that this node created offline for the same CronJob run as `pod`.

        `pod` is a pod from the server. If it matches such a run, it does not run the Job a second time.
        Return None if there is no such pod.
        """
        return None if self._runs is None else self._runs.run_shown_by(pod)

    async def run(self, workers: Mapping[str, PodWorker], budget: BudgetMeter) -> None:
        """Store events and metrics while offline and run this node's CronJobs, until canceled.

        Args:
            workers: A live view of the kubelet's pod workers, keyed by pod UID.
            budget: Tracks the node's daily limits for network data and SD card writes.
        """
        await supervise(
            Component("backlog", partial(self.backlog.run, budget)),
            Component("cron-jobs", partial(self._run_cron_jobs, workers)),
        )

    async def _run_cron_jobs(self, workers: Mapping[str, PodWorker]) -> None:
        if self._runs is None:
            await self._has_cron_pods.wait()
            self._runs = self._load_runs()
        from edgekube.agent.kubelet.offline.cron_jobs import OfflineCronJobs  # noqa: PLC0415 - imported on first use

        await OfflineCronJobs(
            self._runs,
            self._link,
            workers=workers,
            node_name=self._node_name,
            events=self._events,
            clock=self._clock,
        ).run()

    def _load_runs(self) -> "OfflineRuns":
        from edgekube.agent.kubelet.offline.cron_jobs import OfflineRuns  # noqa: PLC0415 - imported on first use

        cache = self._link.cache
        return OfflineRuns(self._runs_file, pods=cache.pods, templates=cache.cron_pods, clock=self._clock)
