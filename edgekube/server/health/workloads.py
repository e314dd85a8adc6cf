"""Maintain an in-memory WorkloadProblem for each workload that has a problem.

All dashboards and `edgekube status` show these objects.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.core_v1 import EVENTS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.kinds.edgekube_v1 import WorkloadProblem
from edgekube.api.resource import Key, Object
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import Lister, ObjectCache
from edgekube.client.control.reconcile import Controller
from edgekube.lib.clock import Clock
from edgekube.server.health.pod_failures import WorkloadKey, workload_of
from edgekube.server.health.workload_plan import ObservedWorkload, plan_problem, problem_key

BATCH_SECONDS = 1.0
"""All changes to a workload within this time are combined into one diagnosis."""
RECHECK_SECONDS = 10.0
"""The interval at which an unhealthy workload is diagnosed again.

The result can change with time, and with changes to nodes, claims and events.
"""


def _workloads_of(pod: core_v1.Pod) -> Iterable[WorkloadKey]:
    return (workload_of(pod),)


class WorkloadController:
    """The controller that finds out why workloads fail, and caches the results in `problems`."""

    name = "workload-problems"

    def __init__(self, informers: Informers, *, clock: Clock = time.time) -> None:
        self.problems: ObjectCache[WorkloadProblem] = ObjectCache()
        self._clock = clock
        self._owners: Mapping[str, Lister[Any]] = {
            "Deployment": informers.of(DEPLOYMENTS),
            "StatefulSet": informers.of(STATEFUL_SETS),
            "DaemonSet": informers.of(DAEMON_SETS),
            "Job": informers.of(JOBS),
        }
        self._nodes = informers.of(NODES)
        self._claims = informers.of(PERSISTENT_VOLUME_CLAIMS)
        self._volumes = informers.of(PERSISTENT_VOLUMES)
        self._cron_jobs = informers.of(CRON_JOBS)
        self._rollouts = informers.of(STAGED_ROLLOUTS)
        self._pods_of = informers.index(PODS, _workloads_of)
        pods = informers.of(PODS)
        warnings = informers.of(EVENTS, fields="type=Warning")
        self._warnings_of = Index(warnings, lambda event: (event.involved_object.uid,))
        self._controller: Controller[WorkloadKey] = Controller(self.name, self)
        caches: list[Lister[Any]] = [
            pods,
            warnings,
            self._nodes,
            self._claims,
            self._volumes,
            self._cron_jobs,
        ]
        for cache in (*caches, *self._owners.values()):
            self._controller.wait_for(cache)
        pods.subscribe(self._pod_changed)
        self._rollouts.subscribe(self._rollout_changed)
        for kind, cache in self._owners.items():
            cache.subscribe(partial(self._owner_changed, kind))

    async def run(self) -> None:
        """Check workloads for problems, such as failing pods, until canceled."""
        self.problems.synced.set()
        await self._controller.run()

    async def reconcile(self, key: WorkloadKey) -> float | None:
        """Check one workload for problems, and update its WorkloadProblem object.

        Returns:
            The seconds until the next check, or None if the workload is healthy.
        """
        owners = self._owners.get(key.kind)
        workload = ObservedWorkload(
            key=key,
            owner=owners.get(Key(key.namespace, key.name)) if owners is not None else None,
            pods=self._pods_of.of(key),
            nodes=self._nodes,
            claims=self._claims,
            volumes=self._volumes,
            cron_jobs=self._cron_jobs,
            warnings=self._warnings,
            now=self._clock(),
            rollout=self._rollouts.get(Key(key.namespace, rollout_name(key.kind, key.name))),
        )
        problem = plan_problem(workload)
        if problem is None:
            self.problems.delete(problem_key(key))
        elif problem != self.problems.get(problem_key(key)):
            self.problems.set(problem)
        ready, desired = workload.counts()
        return RECHECK_SECONDS if problem or ready < max(desired, len(workload.active_pods)) else None

    def _warnings(self, uid: str) -> Sequence[core_v1.Event]:
        return sorted(self._warnings_of.of(uid), key=lambda event: event.last_timestamp, reverse=True)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        for pod in filter(None, (old, new)):
            self._controller.queue.add_within(workload_of(pod), BATCH_SECONDS)

    def _rollout_changed(self, old: StagedRollout | None, new: StagedRollout | None) -> None:
        if (rollout := new or old) and rollout.status.workload_kind in self._owners:
            status = rollout.status
            key = WorkloadKey(rollout.metadata.namespace, status.workload_kind, status.workload_name)
            self._controller.queue.add_within(key, BATCH_SECONDS)

    def _owner_changed(self, kind: str, old: Object | None, new: Object | None) -> None:
        if owner := new or old:
            key = WorkloadKey(owner.metadata.namespace, kind, owner.metadata.name)
            self._controller.queue.add_within(key, BATCH_SECONDS)
