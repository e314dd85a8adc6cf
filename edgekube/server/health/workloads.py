"""Find out why workloads fail. Only a workload that has changed or is unhealthy is diagnosed again."""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.kinds.apps_v1 import DAEMON_SETS, DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.core_v1 import (
    EVENTS,
    NAMESPACES,
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES,
    PODS,
    REPLICATION_CONTROLLERS,
    SERVICES,
)
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key, Object
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.events import objects_of_event
from edgekube.client.control.index import Index
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import Lister, ObjectCache
from edgekube.client.control.reconcile import Controller
from edgekube.lib.clock import Clock
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.process.cpu_limit import call_with_cpu_limit
from edgekube.lib.work_budget import BudgetExceeded
from edgekube.server.health.check import Check
from edgekube.server.health.cron_failures import first_open_run, run_failures
from edgekube.server.health.image_failures import misplaced_images
from edgekube.server.health.pod_failures import workload_of
from edgekube.server.health.setbacks import UNREADY, Rule, Setback, find_setback
from edgekube.server.health.workload_plan import (
    ObservedWorkload,
    Workload,
    failing_probes,
    plan_problems,
    unreported_since,
)

BATCH_SECONDS = 1.0
"""All changes to a workload within this time are combined into one diagnosis."""
RECHECK_SECONDS = 10.0
"""The interval at which an unhealthy workload is diagnosed again.

The result can change with time, and with changes to nodes, claims and events.
"""
CPU_SECONDS = 2.0
POD_CPU_SECONDS = 0.001
"""The diagnosis of a workload may take CPU_SECONDS, plus this time for each pod."""


def _diagnose(workload: ObservedWorkload) -> list[Problem]:
    seconds = CPU_SECONDS + POD_CPU_SECONDS * len(workload.pods)
    try:
        return call_with_cpu_limit(partial(plan_problems, workload), seconds=seconds)
    except BudgetExceeded:
        return [
            Problem(reason="CheckTooExpensive", message="Its diagnosis was stopped.", subject=workload.key)
        ]


def _workloads_of(pod: core_v1.Pod) -> Iterable[Subject]:
    return (workload_of(pod),)


def _deployments_of(obj: Object) -> Iterable[Subject]:
    meta = obj.metadata
    owners = (each for each in meta.owner_references if each.controller and each.kind == "Deployment")
    return [Subject("Deployment", meta.namespace, each.name) for each in owners]


def _key_of(subject: Subject) -> Key:
    return Key(subject.namespace, f"{subject.kind}.{subject.name}")


@dataclass(frozen=True, slots=True)
class _Diagnosis:
    metadata: meta_v1.ObjectMeta
    problems: Sequence[Problem]


class WorkloadController:
    """The controller that finds out why workloads fail."""

    name = "workload-problems"

    def __init__(self, informers: Informers, *, clock: Clock = time.time) -> None:
        self._diagnoses: ObjectCache[_Diagnosis] = ObjectCache()
        self._unchecked: set[Subject] = set()
        """The workloads that existed at the start and have not been diagnosed yet."""
        self._open_runs: dict[Subject, str] = {}
        self._setbacks: dict[Subject, dict[Rule, Setback]] = {}
        self._unreported_since: dict[Subject, float] = {}
        self._failing_probes: dict[Subject, dict[str, dict[str, float]]] = {}
        self._is_loaded = False
        self._clock = clock
        self._owners: Mapping[str, Lister[Any]] = {
            "Deployment": informers.of(DEPLOYMENTS),
            "StatefulSet": informers.of(STATEFUL_SETS),
            "DaemonSet": informers.of(DAEMON_SETS),
            "Job": informers.of(JOBS),
            "ReplicaSet": informers.of(REPLICA_SETS),
            "ReplicationController": informers.of(REPLICATION_CONTROLLERS),
        }
        self._sets_of = informers.index(REPLICA_SETS, _deployments_of)
        self._classes = informers.of(STORAGE_CLASSES)
        self._images = informers.of(PUSHED_IMAGES)
        self._services = informers.of(SERVICES)
        self._namespaces = informers.of(NAMESPACES)
        self._nodes = informers.of(NODES)
        self._claims = informers.of(PERSISTENT_VOLUME_CLAIMS)
        self._volumes = informers.of(PERSISTENT_VOLUMES)
        self._cron_jobs = informers.of(CRON_JOBS)
        self._rollouts = informers.of(STAGED_ROLLOUTS)
        self._pods_of = informers.index(PODS, _workloads_of)
        pods = informers.of(PODS)
        warnings = informers.of(EVENTS, fields="type=Warning")
        self._warnings_of = Index(warnings, objects_of_event)
        self._controller: Controller[Subject] = Controller(self.name, self)
        self._caches: list[Lister[Any]] = [
            pods,
            warnings,
            self._namespaces,
            self._nodes,
            self._claims,
            self._volumes,
            self._cron_jobs,
            self._classes,
            self._images,
            self._services,
            *self._owners.values(),
        ]
        pods.subscribe(self._pod_changed)
        self._rollouts.subscribe(self._rollout_changed)
        self._cron_jobs.subscribe(partial(self._owner_changed, "CronJob"))
        for kind, cache in self._owners.items():
            cache.subscribe(partial(self._owner_changed, kind))

    def check(self) -> Check:
        """Return the check that lists the problems of the workloads."""
        return Check(name="workloads", find=self._find, inputs=(self._diagnoses, self._images))

    def _find(self) -> Iterable[Problem]:
        # Several Jobs and their CronJob can report the same problem. Prefer the newest one with a log.
        found = (problem for each in self._diagnoses for problem in each.problems)
        ordered = sorted(found, key=lambda each: (each.variant, each.since))
        problems = {(each.reason, each.subject): each for each in ordered}.values()
        return (*problems, *misplaced_images(problems, self._images))

    def problem_of(self, workload: Subject) -> Problem | None:
        """Return the most specific problem of a workload, even if it is silenced."""
        found = self._diagnoses.get(_key_of(workload))
        return found.problems[0] if found else None

    async def run(self) -> None:
        """Check workloads for problems, such as failing pods, until canceled."""
        for cache in self._caches:
            await cache.synced.wait()
        self._is_loaded = True
        if not self._unchecked:
            self._diagnoses.synced.set()
        await self._controller.run()

    async def reconcile(self, key: Subject) -> float | None:
        """Check one workload for problems.

        Returns:
            The seconds until the next check, or None if the workload is healthy.
        """
        owner = self._owner_of(key)
        namespace = self._namespaces.get(Key("", key.namespace))
        workload = ObservedWorkload(
            key=key,
            owner=None if owner and _deployments_of(owner) else owner,
            pods=self._pods_of.of(key),
            nodes=self._nodes,
            claims=self._claims,
            volumes=self._volumes,
            cron_jobs=self._cron_jobs,
            classes=self._classes,
            images=self._images,
            services=self._services,
            replica_sets=self._sets_of.of(key),
            is_namespace_terminating=bool(namespace and namespace.metadata.deletion_timestamp),
            setbacks=self._recent_setbacks(key),
            unreported_since=self._unreported_since.pop(key, None),
            failing_probes=self._failing_probes.pop(key, {}),
            warnings=partial(self._warnings, key.namespace),
            now=self._clock(),
            rollout=self._rollouts.get(Key(key.namespace, rollout_name(key.kind, key.name))),
        )
        problems = [Problem(reason="ChecksFailing", message="Its diagnosis has failed.", subject=key)]
        try:
            problems = self._check_runs(key) if key.kind == "CronJob" else _diagnose(workload)
        finally:
            self._unchecked.discard(key)
            self._record(key, problems)
        if since := unreported_since(workload, problems):
            self._unreported_since[key] = since
        if probes := failing_probes(workload):
            self._failing_probes[key] = probes
        return RECHECK_SECONDS if problems or not workload.is_settled() else None

    def _owner_of(self, key: Subject) -> Workload | None:
        owners = self._owners.get(key.kind)
        return owners.get(Key(key.namespace, key.name)) if owners is not None else None

    def _recent_setbacks(self, key: Subject) -> list[Setback]:
        """Forget the streaks of a workload that have expired, and return the others."""
        streaks = self._setbacks.pop(key, {})
        recent = {rule: each for rule, each in streaks.items() if 0 <= self._clock() - each.at < rule.seconds}
        if recent:
            self._setbacks[key] = recent
        return list(recent.values())

    def _record_setback(self, old: core_v1.Pod, new: core_v1.Pod | None) -> None:
        found = find_setback(old, new, node=self._nodes.get(Key("", old.spec.node_name)), now=self._clock())
        if found is None:
            return
        key = workload_of(old)
        # The pods of Jobs and of unknown controllers may be meant to end.
        if found.rule == UNREADY or (key.kind != "Job" and self._owner_of(key)):
            streaks = self._setbacks.setdefault(key, {})
            streaks[found.rule] = found.after(streaks.get(found.rule))

    def _check_runs(self, key: Subject) -> list[Problem]:
        owner = self._cron_jobs.get(Key(key.namespace, key.name))
        previous = self._open_runs.pop(key, "")
        if owner is None or not (run := first_open_run(owner, previous)):
            return []
        self._open_runs[key] = run
        return run_failures(owner, run)

    def _record(self, subject: Subject, problems: Sequence[Problem]) -> None:
        key = _key_of(subject)
        diagnosis = _Diagnosis(meta_v1.ObjectMeta(namespace=key.namespace, name=key.name), problems)
        if not problems:
            self._diagnoses.delete(key)
        elif diagnosis != self._diagnoses.get(key):
            self._diagnoses.set(diagnosis)
        if not self._unchecked:
            self._diagnoses.synced.set()

    def _enqueue(self, key: Subject) -> None:
        if not self._is_loaded:
            self._unchecked.add(key)
        self._controller.queue.add_within(key, BATCH_SECONDS)

    def _warnings(self, namespace: str, uid: str) -> Sequence[core_v1.Event]:
        events = self._warnings_of.of((namespace, uid))
        return sorted(events, key=lambda event: event.last_timestamp, reverse=True)

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old:
            self._record_setback(old, new)
        for pod in filter(None, (old, new)):
            self._enqueue(workload_of(pod))

    def _rollout_changed(self, old: StagedRollout | None, new: StagedRollout | None) -> None:
        if (rollout := new or old) and rollout.status.workload_kind in self._owners:
            status = rollout.status
            key = Subject(status.workload_kind, rollout.metadata.namespace, status.workload_name)
            self._enqueue(key)

    def _owner_changed(self, kind: str, old: Object | None, new: Object | None) -> None:
        if owner := new or old:
            key = Subject(kind, owner.metadata.namespace, owner.metadata.name)
            if not old or not new or old.metadata.generation != new.metadata.generation:
                self._setbacks.pop(key, None)
            self._enqueue(next(iter(_deployments_of(owner)), key))
