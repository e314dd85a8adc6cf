"""Runs the CronJobs that are pinned to this node while the server is unreachable.

The pod of each run is added to the cluster cache, so that admission, network policies and streams treat it
like any other pod. A run is recorded on disk before it starts.

If the server later creates a pod for the same scheduled time, that pod does not run. It shows the status and
logs of the offline run instead.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.offline.cron_plan import (
    CronRecord,
    OfflineRun,
    due_time,
    new_run,
    schedule_of,
    scheduled_time,
    surplus_runs,
)
from edgekube.agent.kubelet.pod import backoff
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.link import NodeLink
from edgekube.api.cron import CronError
from edgekube.api.edge.cron_pods import JOB_NAME_LABELS, is_offline_run
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import Clock
from edgekube.lib.filesystem.checked import StateFile
from edgekube.protocol.wire import TIME_REQUEST

log = logging.getLogger(__name__)

CHECK_SECONDS = 5.0
SERVER_WAIT_SECONDS = 20.0
"""The time that the node waits for the server before it starts a run itself.

The wait applies after the agent starts and after each scheduled time.
"""
ORPHAN_SECONDS = 120.0
"""The time that runs are kept after their CronJob has disappeared. A restarted hub may send it late."""
MAX_ACTIVE = 4
"""The maximum number of concurrent runs of a CronJob whose concurrency policy is Allow."""
REPLACED = TerminationReason(reason="Replaced", message="The CronJob's next run is due")
BACKOFF_LIMIT_EXCEEDED = TerminationReason(
    reason="BackoffLimitExceeded", message="Job has reached the specified backoff limit"
)


class OfflineRuns:
    """The CronJob runs that this node started while offline. They are stored in `file`.

    If the file exists, create this object before the kubelet runs. Otherwise, the kubelet would remove the
    containers of the runs as orphans.

    Attributes:
        records: The record of each CronJob, keyed by the CronJob's UID.
    """

    def __init__(
        self, file: Path, *, pods: ObjectCache[core_v1.Pod], templates: ObjectCache[core_v1.Pod], clock: Clock
    ) -> None:
        self._file = StateFile(file, dict[str, CronRecord], is_mirrored=True)
        self._pods = pods
        self._templates = templates
        self._clock = clock
        self.records = self._file.load() or {}
        self._saved = self._file.encode(self.records)
        self.update_cache()
        pods.subscribe(self._pod_changed)

    async def save(self) -> None:
        """Write the CronJob run records to disk if they have changed. Raise OSError on failure."""
        if (state := self._file.encode(self.records)) != self._saved:
            await asyncio.to_thread(self._file.write, state)
            self._saved = state

    def _runs(self) -> Iterator[OfflineRun]:
        return (run for record in self.records.values() for run in record.runs)

    def update_cache(self) -> None:
        """Add the pods of new offline CronJob runs to the agent's pod cache.

        The pods of deleted runs are removed from it.
        """
        desired = {key_of(run.pod): run.pod for run in self._runs()}
        for pod in self._pods:
            if is_offline_run(pod) and key_of(pod) not in desired:
                self._pods.delete(key_of(pod))
        for key, pod in desired.items():
            if self._pods.get(key) is None:
                self._pods.set(pod)

    def run_shown_by(self, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Return the pod that this node created offline for the same CronJob run as `pod`, or None.

        `pod` is the pod that the server later created for that Job. Only the Job's first pod matches the
        offline run. Any later pod is a retry.
        """
        uid = pod.metadata.uid
        for run in () if is_offline_run(pod) else self._runs():
            if run.shown_by in {"", uid} and _job_of(run.pod) == _job_of(pod):
                run.shown_by = uid
                return run.pod
        return None

    def _pod_changed(self, _old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for template in self._templates:
            record = self.records.get(template.metadata.uid)
            due = scheduled_time(template, new) if new else None
            # The time is checked, because the name of a manually created Job can end in any number.
            if record and due and record.last < due < self._clock() + 86400:
                record.last = due


class OfflineCronJobs:
    """Starts scheduled CronJob runs on this node while the server is unreachable.

    The results of the runs are reported when the server is reachable again.
    """

    def __init__(
        self,
        runs: OfflineRuns,
        link: NodeLink,
        *,
        workers: Mapping[str, PodWorker],
        node_name: str,
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._runs = runs
        self._link = link
        self._workers = workers
        self._node_name = node_name
        self._events = events
        self._clock = clock
        self._pods = link.cache.pods
        self._now = asyncio.get_running_loop().time
        self._started = self._now()
        self._seen: dict[str, float] = {}
        self._ended: dict[str, float] = {}
        """The monotonic time at which a run of each CronJob last ended."""

    async def run(self) -> None:
        """Start and track offline CronJob runs until canceled. A run starts only after it has been saved."""
        # Until then, the runs of a CronJob that is not loaded yet would be deleted as orphans.
        await self._link.cache.cron_pods.synced.wait()
        while True:
            for template in self._link.cache.cron_pods:
                self._seen[template.metadata.uid] = self._now()
                record = self._runs.records.setdefault(template.metadata.uid, CronRecord(self._clock()))
                if self._now() - self._started >= SERVER_WAIT_SECONDS and not self._is_cordoned():
                    with self._link.cache.errors.isolate(template, component="offline-cronjobs"):
                        await self._schedule(template, record)
            for uid, record in tuple(self._runs.records.items()):
                self._update_runs(uid, record)
            try:
                await self._runs.save()
            except OSError as error:
                log.warning("cannot save the runs of offline CronJobs, retrying: %s", error)
            else:
                self._runs.update_cache()
            await asyncio.sleep(CHECK_SECONDS)

    def _is_cordoned(self) -> bool:
        node = self._link.cache.nodes.get(Key("", self._node_name))
        return node is not None and bool(node.spec.unschedulable)

    async def _schedule(self, template: core_v1.Pod, record: CronRecord) -> None:
        spec = schedule_of(template)
        now = self._clock()
        try:
            due = due_time(spec, record.last, now=now)
        except CronError as error:
            log.debug("CronJob %s: %s", key_of(template), error)
            return
        if due is None or any(run.due == due for run in record.runs):
            self._retry(template, record)
        elif self._link.connected and now < due + SERVER_WAIT_SECONDS:
            return
        elif await self._link.requests.deliver(TIME_REQUEST):
            record.last = due
        elif record.last != due and self._apply_concurrency_policy(template, spec.concurrency_policy):
            record.alone_since = record.alone_since if record.is_alone else due
            record.last = due
            record.runs.append(new_run(template, due, now=now))

    def _apply_concurrency_policy(self, template: core_v1.Pod, policy: str) -> bool:
        """Apply a CronJob's concurrencyPolicy, and return True if another run may start."""
        active = [
            each for each in self._workers.values() if each.active and scheduled_time(template, each.pod)
        ]
        for worker in active if policy == "Replace" else ():
            worker.terminate(REPLACED)
        return len(active) < (MAX_ACTIVE if policy == "Allow" else 1)

    def _retry(self, template: core_v1.Pod, record: CronRecord) -> None:
        """Replace the failed pod of an offline CronJob run, as the Job controller would."""
        if not record.is_alone or self._link.in_sync:
            return
        run = record.runs[-1]
        waited = self._now() - self._ended.get(template.metadata.uid, self._started)
        has_failed = run.pod.status.phase == "Failed" and run.pod.status.reason not in {
            "DeadlineExceeded",
            BACKOFF_LIMIT_EXCEEDED.reason,
        }
        delay = min(backoff.INITIAL_DELAY_SECONDS * 2 ** min(run.attempt, 8), backoff.MAX_DELAY_SECONDS)
        if has_failed and run.attempt < schedule_of(template).backoff_limit and waited >= delay:
            record.runs[-1] = new_run(template, run.due, now=self._clock(), attempt=run.attempt + 1)

    def _update_runs(self, uid: str, record: CronRecord) -> None:
        """Update the offline runs of one CronJob, and delete the runs that are no longer needed.

        The result of each run is recorded. If the server has created a pod for the same scheduled time, the
        result is also reported as that pod's status.
        """
        is_orphan = self._now() - self._seen.get(uid, self._started) > ORPHAN_SECONDS
        obsolete = [run for run in record.runs if not run.shown_by] if is_orphan else surplus_runs(record)
        for run in record.runs:
            worker = self._workers.get(run.pod.metadata.uid)
            if worker is not None and not run.is_over and self._observe(run, worker):
                self._ended[uid] = self._now()
            if run.shown_by and not self._report(run, worker):
                obsolete.append(run)
        record.runs = [run for run in record.runs if run not in obsolete]
        if is_orphan and not record.runs:
            del self._runs.records[uid]
            self._seen.pop(uid, None)
            self._ended.pop(uid, None)

    def _observe(self, run: OfflineRun, worker: PodWorker) -> bool:
        """Update an offline CronJob run from its pod worker. Return True if it has just finished."""
        status = worker.state.status
        if status is None:
            return False
        if worker.state.final:
            run.pod = msgspec.structs.replace(run.pod, status=status)
            name = str(key_of(run.pod)).rsplit("-", 2)[0]
            self._events.node_event(
                "OfflineRun",
                f"CronJob {name} ran while the server was unreachable: {status.phase}",
                warning=status.phase == "Failed",
            )
        elif (
            sum(each.restart_count for each in status.container_statuses) > schedule_of(run.pod).backoff_limit
        ):
            worker.terminate(BACKOFF_LIMIT_EXCEEDED)
        return run.is_over

    def _report(self, run: OfflineRun, worker: PodWorker | None) -> bool:
        """Report the status of an offline CronJob run as the status of the server's matching pod.

        Return False if that pod no longer exists.
        """
        server_pod = next((pod for pod in self._pods if pod.metadata.uid == run.shown_by), None)
        if server_pod is None:
            return False
        status = run.pod.status if run.is_over else worker.state.status if worker else None
        if server_pod.metadata.deletion_timestamp and run.is_over:
            self._link.reporter.pod_gone(key_of(server_pod), run.shown_by)
        elif status is not None:
            self._link.reporter.pod_status(key_of(server_pod), run.shown_by, status)
        if server_pod.metadata.deletion_timestamp and worker is not None:
            worker.terminate(TerminationReason(reason="Deleted", message="The pod was deleted"))
        return True


def _job_of(pod: core_v1.Pod) -> tuple[str, str | None]:
    return pod.metadata.namespace, pod.metadata.labels.get(JOB_NAME_LABELS[0])
