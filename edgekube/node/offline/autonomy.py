"""Joins link and kubelet for the time without a server: backlog, and CronJobs on the nodes that have some."""

import asyncio

from edgekube.control.cron_pods import OFFLINE_UID_PREFIX
from edgekube.control.reporter import NodeEvent
from edgekube.lib.aio import Loop, keep_running
from edgekube.node.kubelet import Kubelet
from edgekube.node.link import NodeLink
from edgekube.node.offline.backlog import Backlog


class Autonomy:
    """Make it before link and kubelet run."""

    def __init__(self, link: NodeLink, kubelet: Kubelet) -> None:
        self._link, self._kubelet = link, kubelet
        self._backlog = Backlog(kubelet.context, link)
        self._cron_file = kubelet.context.config.data_dir / "cron-jobs.json"
        self._cron_jobs = self._load_cron_jobs() if self._cron_file.exists() else None
        link.events.is_local = self._is_local

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(keep_running(self._backlog.run, "backlog"), name="backlog")
            if self._cron_jobs is None:
                wanted = asyncio.Event()
                self._link.cache.cron_pods.subscribe(lambda _old, _new: wanted.set())
                await wanted.wait()
            await keep_running(self._cron_jobs or self._load_cron_jobs(), "cron-jobs")

    def _load_cron_jobs(self) -> Loop:
        from edgekube.node.offline.cron_jobs import OfflineCronJobs  # noqa: PLC0415 - few nodes have any

        return OfflineCronJobs(
            self._kubelet.context, self._link, workers=self._kubelet.workers, file=self._cron_file
        ).run

    def _is_local(self, event: NodeEvent) -> bool:
        is_routine = (event.type, event.path) == ("Normal", "v1/pods")
        return event.uid.startswith(OFFLINE_UID_PREFIX) or (
            is_routine and self._kubelet.context.budget.is_over
        )
