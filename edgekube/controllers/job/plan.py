"""Plan of a Job: pods to finalize, delete and create, and the new status. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.types import batch_v1, core_v1
from edgekube.controllers.job.indexes import format_indexes, free_indexes, index_of
from edgekube.controllers.job.outcome import JobOutcome, is_finished, job_outcome
from edgekube.controllers.job.pod_tracking import PodCounts, count_pods, only_replaces_failed_pods
from edgekube.controllers.job.pods import (
    finished_at,
    has_backoff_limit_per_index,
    index_failure_count,
    is_indexed,
    is_tracked,
)
from edgekube.controllers.pod_creation import creatable
from edgekube.controllers.pods import max_restart_count, ready_since
from edgekube.lib.clock import ParseTime, format_time, parse_time

MIN_BACKOFF_SECONDS = 10.0
MAX_BACKOFF_SECONDS = 600.0
"""Back-off before a failed pod is replaced; doubled with every failure up to the limit."""


@dataclass(frozen=True, slots=True)
class PodToCreate:
    """A pod to create: its completion index (None: not Indexed) and the earlier failures of that index."""

    index: int | None
    failures: int = 0


@dataclass(slots=True)
class Plan:
    """Writes for one Job, in this order; the status first, so that a pod is never finalized before it is counted."""

    status: batch_v1.JobStatus
    finalize: list[core_v1.Pod] = field(default_factory=list)
    """Counted pods whose tracking finalizer is removed."""
    delete_uncounted: list[core_v1.Pod] = field(default_factory=list)
    """Pods to delete that count neither as succeeded nor as failed."""
    delete_as_failed: list[core_v1.Pod] = field(default_factory=list)
    """Pods to delete that count as failed."""
    create: list[PodToCreate] = field(default_factory=list)
    requeue_after: float | None = None


def plan(
    job: batch_v1.Job, pods: Sequence[core_v1.Pod], now: float, *, parse: ParseTime = parse_time
) -> Plan:
    """Plan the next step; `parse` reads when the Job started and its pods ended."""
    if is_finished(job.status):
        return Plan(job.status, finalize=[pod for pod in pods if is_tracked(pod)])
    suspended = bool(job.spec.suspend)
    started = _started(job, now, suspended=suspended)
    decided_before = job_outcome(job, PodCounts(), now, started=0.0, old_only=True)
    counts = count_pods(job, pods, ending=decided_before is not None or bool(job.metadata.deletion_timestamp))
    found = decided_before or job_outcome(
        job, counts, now, started=parse(started), restarts=_restarts(job, counts)
    )
    decided = Plan(job.status)
    over = found is not None or bool(job.metadata.deletion_timestamp)
    decided.finalize = _pods_to_finalize(job, counts, ending=over)
    if job.metadata.deletion_timestamp:
        pass
    elif found is not None:
        decided.delete_as_failed = list(counts.active)
    elif suspended:
        decided.delete_uncounted = list(counts.active)
    else:
        _manage(job, decided, counts, now, parse=parse)
    decided.status = _status(job, counts, found, now, started=started)
    _requeue_at_deadline(job, decided, now, started=parse(started))
    return decided


def _started(job: batch_v1.Job, now: float, *, suspended: bool) -> str:
    """Return status.startTime: when the Job started or was resumed."""
    resumed = has_condition(job.status.conditions, "Suspended")
    if suspended:
        return ""
    if job.status.start_time and not resumed:
        return job.status.start_time
    return format_time(now)


def _restarts(job: batch_v1.Job, counts: PodCounts) -> int:
    if job.spec.template.spec.restart_policy != "OnFailure":
        return 0
    return sum(max_restart_count(pod) for pod in counts.active)


def _pods_to_finalize(job: batch_v1.Job, counts: PodCounts, *, ending: bool) -> list[core_v1.Pod]:
    """Return finished pods that may go; the last failed pod of an index stays until its successor exists."""
    if not has_backoff_limit_per_index(job) or ending:
        return list(counts.finished)
    settled = counts.completed | counts.failed_indexes | {index_of(pod) for pod in counts.active}
    most_failures: dict[int, int] = {}
    for pod in counts.finished:
        index = index_of(pod)
        most_failures[index] = max(most_failures.get(index, 0), index_failure_count(pod))
    return [
        pod
        for pod in counts.finished
        if pod.status.phase == "Succeeded"
        or index_of(pod) in settled
        or index_failure_count(pod) < most_failures[index_of(pod)]
    ]


def _manage(job: batch_v1.Job, decided: Plan, counts: PodCounts, now: float, *, parse: ParseTime) -> None:
    parallelism = 1 if job.spec.parallelism is None else job.spec.parallelism
    active = len(counts.active)
    if is_indexed(job):
        active -= _drop_duplicates(decided, counts)
    goal = _desired_active(job, counts, active, parallelism)
    if active > goal:
        young = sorted(
            (pod for pod in counts.active if pod not in decided.delete_uncounted),
            key=lambda pod: (ready_since(pod) is not None, -parse_time(pod.metadata.creation_timestamp)),
        )
        decided.delete_uncounted += young[: active - goal]
        return
    missing = creatable(goal - active, counts.active)
    if only_replaces_failed_pods(job):
        missing -= len(counts.terminating)
    if missing <= 0:
        return
    if has_backoff_limit_per_index(job):
        _create_by_index(job, decided, counts, now, missing=missing, parse=parse)
        return
    wait = _backoff_left(counts, now, parse=parse)
    if wait > 0:
        decided.requeue_after = wait
    elif is_indexed(job):
        decided.create = [
            PodToCreate(index)
            for index in free_indexes(missing, _taken_indexes(job, counts), job.spec.completions or 0)
        ]
    else:
        decided.create = [PodToCreate(None)] * missing


def _desired_active(job: batch_v1.Job, counts: PodCounts, active: int, parallelism: int) -> int:
    if job.spec.completions is None:
        # Without completions the Job is a work queue: after the first success no pods are added.
        return min(active, parallelism) if counts.successes else parallelism
    left = job.spec.completions - counts.successes - len(counts.failed_indexes)
    return max(0, min(parallelism, left))


def _drop_duplicates(decided: Plan, counts: PodCounts) -> int:
    seen: set[int] = set()
    for pod in sorted(counts.active, key=lambda pod: parse_time(pod.metadata.creation_timestamp)):
        index = index_of(pod)
        if index in seen or index < 0 or index in counts.completed:
            decided.delete_uncounted.append(pod)
        seen.add(index)
    return len(decided.delete_uncounted)


def _taken_indexes(job: batch_v1.Job, counts: PodCounts) -> set[int]:
    busy = [*counts.active, *(counts.terminating if only_replaces_failed_pods(job) else ())]
    return counts.completed | counts.failed_indexes | {index_of(pod) for pod in busy}


def _create_by_index(
    job: batch_v1.Job, decided: Plan, counts: PodCounts, now: float, *, missing: int, parse: ParseTime
) -> None:
    taken = _taken_indexes(job, counts)
    waits = []
    last: dict[int, core_v1.Pod] = {}
    for pod in counts.failed_pods:
        index = index_of(pod)
        if index not in last or index_failure_count(pod) >= index_failure_count(last[index]):
            last[index] = pod
    for index in free_indexes(missing + len(last), taken, job.spec.completions or 0):
        before = last.get(index)
        failures = index_failure_count(before) + 1 if before else 0
        wait = finished_at(before, parse) + _backoff(failures) - now if before else 0.0
        if wait > 0:
            waits.append(wait)
        elif len(decided.create) < missing:
            decided.create.append(PodToCreate(index, failures))
    decided.requeue_after = min(waits, default=None)


def _backoff(failures: int) -> float:
    return min(MIN_BACKOFF_SECONDS * 2.0 ** min(failures - 1, 10), MAX_BACKOFF_SECONDS)


def _backoff_left(counts: PodCounts, now: float, *, parse: ParseTime) -> float:
    """Return the seconds until failed pods are replaced; grows with the failures since the last success."""
    last_success = max((finished_at(pod, parse) for pod in counts.succeeded_pods), default=0.0)
    failed = [at for pod in counts.failed_pods if (at := finished_at(pod, parse)) > last_success]
    return max(failed) + _backoff(len(failed)) - now if failed else 0.0


def _requeue_at_deadline(job: batch_v1.Job, decided: Plan, now: float, *, started: float) -> None:
    deadline = job.spec.active_deadline_seconds
    if deadline is not None and started and not is_finished(decided.status):
        left = max(0.0, started + deadline - now)
        decided.requeue_after = left if decided.requeue_after is None else min(decided.requeue_after, left)


def _status(
    job: batch_v1.Job, counts: PodCounts, found: JobOutcome | None, now: float, *, started: str
) -> batch_v1.JobStatus:
    uncounted = batch_v1.UncountedTerminatedPods(
        succeeded=tuple(uid for uid, success in counts.uncounted.items() if success),
        failed=tuple(uid for uid, success in counts.uncounted.items() if not success),
    )
    status = msgspec.structs.replace(
        job.status,
        active=len(counts.active) or None,
        ready=sum(ready_since(pod) is not None for pod in counts.active),
        terminating=len(counts.terminating),
        succeeded=counts.succeeded or None,
        failed=counts.failed or None,
        start_time=started,
        uncounted_terminated_pods=uncounted,
        completed_indexes=format_indexes(counts.completed) if is_indexed(job) else "",
        failed_indexes=format_indexes(counts.failed_indexes) if has_backoff_limit_per_index(job) else "",
        conditions=_suspended_condition(job, now),
    )
    if found is None:
        return status
    status = found.with_interim_condition(status, now)
    over = not (counts.active or counts.terminating or counts.uncounted)
    return found.with_final_condition(status, now) if over else status


def _suspended_condition(job: batch_v1.Job, now: float) -> tuple[batch_v1.JobCondition, ...]:
    """Return the conditions with Suspended updated."""
    conditions = job.status.conditions
    desired = bool(job.spec.suspend)
    old = find_condition(conditions, "Suspended")
    if (old is not None and old.status == "True") == desired:
        return conditions
    words = ("JobSuspended", "Job suspended") if desired else ("JobResumed", "Job resumed")
    new = batch_v1.JobCondition(
        type="Suspended",
        status=str(desired),
        reason=words[0],
        message=words[1],
        last_probe_time=format_time(now),
        last_transition_time=format_time(now),
    )
    return (*(c for c in conditions if c is not old), new)
