"""Decides which pods a Job creates, deletes and stops tracking, and computes its new status.

The functions in this module do no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.types import batch_v1, core_v1
from edgekube.lib.clock import ParseTime, format_time, parse_time
from edgekube.server.controllers.job.indexes import format_indexes, free_indexes, index_of
from edgekube.server.controllers.job.outcome import JobOutcome, is_finished, job_outcome
from edgekube.server.controllers.job.pod_tracking import PodCounts, count_pods, only_replaces_failed_pods
from edgekube.server.controllers.job.pods import (
    finished_at,
    has_backoff_limit_per_index,
    index_failure_count,
    is_indexed,
    is_tracked,
)
from edgekube.server.controllers.pod_creation import creatable_pod_count
from edgekube.server.controllers.pods import max_restart_count, ready_since

MIN_BACKOFF_SECONDS = 10.0
"""The delay before the first failed pod is replaced. It doubles with each failure."""
MAX_BACKOFF_SECONDS = 600.0
"""The longest delay before a failed pod is replaced."""


@dataclass(frozen=True, slots=True)
class PodToCreate:
    """A pod to create, with its completion index and the number of earlier failures of that index.

    `index` is None if the Job is not Indexed.
    """

    index: int | None
    failures: int = 0


@dataclass(slots=True)
class Plan:
    """The changes to one Job's status and pods, in the order in which they are applied.

    The status is written first, so that a pod never loses its Job tracking finalizer before the status counts
    the pod.
    """

    status: batch_v1.JobStatus
    finalize: list[core_v1.Pod] = field(default_factory=list)
    """The pods that have been counted and can now lose their tracking finalizer."""
    delete_uncounted: list[core_v1.Pod] = field(default_factory=list)
    """The pods to delete without counting them as succeeded or failed."""
    delete_as_failed: list[core_v1.Pod] = field(default_factory=list)
    """The pods to delete and count as failed."""
    create: list[PodToCreate] = field(default_factory=list)
    requeue_after: float | None = None


def plan(
    job: batch_v1.Job, pods: Sequence[core_v1.Pod], now: float, *, parse: ParseTime = parse_time
) -> Plan:
    """Decide the next changes to a Job's pods and status.

    Args:
        job: The Job.
        pods: The pods that it controls.
        now: The current time in Unix seconds.
        parse: Converts a timestamp to Unix seconds.
    """
    if is_finished(job.status):
        return Plan(job.status, finalize=[pod for pod in pods if is_tracked(pod)])
    suspended = bool(job.spec.suspend)
    started = _start_time(job, now, suspended=suspended)
    recorded_outcome = job_outcome(job, PodCounts(), now, started=0.0, old_only=True)
    counts = count_pods(
        job, pods, ending=recorded_outcome is not None or bool(job.metadata.deletion_timestamp)
    )
    outcome = recorded_outcome or job_outcome(
        job, counts, now, started=parse(started), restarts=_restarts(job, counts)
    )
    planned = Plan(job.status)
    is_ending = outcome is not None or bool(job.metadata.deletion_timestamp)
    planned.finalize = _pods_to_finalize(job, counts, ending=is_ending)
    if job.metadata.deletion_timestamp:
        pass
    elif outcome is not None:
        planned.delete_as_failed = list(counts.active)
    elif suspended:
        planned.delete_uncounted = list(counts.active)
    else:
        _plan_active_pods(job, planned, counts, now, parse=parse)
    planned.status = _status(job, counts, outcome, now, started=started)
    _requeue_at_deadline(job, planned, now, started=parse(started))
    return planned


def _start_time(job: batch_v1.Job, now: float, *, suspended: bool) -> str:
    """Return a Job's new `status.startTime`.

    The value is "" while the Job is suspended, and is reset when the Job resumes.
    """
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
    """Return the finished pods whose Job tracking finalizer can be removed.

    With `backoffLimitPerIndex`, the last failed pod of a completion index is kept until its replacement
    exists. This exception does not apply if `ending` is True, which means that the Job has an outcome or is
    being deleted.
    """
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


def _plan_active_pods(
    job: batch_v1.Job, planned: Plan, counts: PodCounts, now: float, *, parse: ParseTime
) -> None:
    """Decide which pods to create or delete so that a Job has the right number of active pods.

    The pods are added to `planned`, the pending changes for the Job.
    """
    parallelism = 1 if job.spec.parallelism is None else job.spec.parallelism
    active = len(counts.active)
    if is_indexed(job):
        active -= _drop_duplicates(planned, counts)
    target = _desired_active(job, counts, active, parallelism)
    if active > target:
        deletion_order = sorted(
            (pod for pod in counts.active if pod not in planned.delete_uncounted),
            key=lambda pod: (ready_since(pod) is not None, -parse_time(pod.metadata.creation_timestamp)),
        )
        planned.delete_uncounted += deletion_order[: active - target]
        return
    missing = creatable_pod_count(target - active, counts.active)
    if only_replaces_failed_pods(job):
        missing -= len(counts.terminating)
    if missing <= 0:
        return
    if has_backoff_limit_per_index(job):
        _create_by_index(job, planned, counts, now, missing=missing, parse=parse)
        return
    wait = _remaining_backoff(counts, now, parse=parse)
    if wait > 0:
        planned.requeue_after = wait
    elif is_indexed(job):
        planned.create = [
            PodToCreate(index)
            for index in free_indexes(missing, _taken_indexes(job, counts), job.spec.completions or 0)
        ]
    else:
        planned.create = [PodToCreate(None)] * missing


def _desired_active(job: batch_v1.Job, counts: PodCounts, active: int, parallelism: int) -> int:
    if job.spec.completions is None:
        # A Job without `completions` is a work queue. No pods are added after the first one succeeds.
        return min(active, parallelism) if counts.successes else parallelism
    remaining = job.spec.completions - counts.successes - len(counts.failed_indexes)
    return max(0, min(parallelism, remaining))


def _drop_duplicates(planned: Plan, counts: PodCounts) -> int:
    """Mark an Indexed Job's pods for deletion if their completion index is not needed.

    This applies to an index that is a duplicate, invalid or already completed. The pods are added to
    `planned`, the pending changes for the Job.

    Returns:
        The number of pods to delete.
    """
    seen: set[int] = set()
    for pod in sorted(counts.active, key=lambda pod: parse_time(pod.metadata.creation_timestamp)):
        index = index_of(pod)
        if index in seen or index < 0 or index in counts.completed:
            planned.delete_uncounted.append(pod)
        seen.add(index)
    return len(planned.delete_uncounted)


def _taken_indexes(job: batch_v1.Job, counts: PodCounts) -> set[int]:
    busy = [*counts.active, *(counts.terminating if only_replaces_failed_pods(job) else ())]
    return counts.completed | counts.failed_indexes | {index_of(pod) for pod in busy}


def _create_by_index(
    job: batch_v1.Job, planned: Plan, counts: PodCounts, now: float, *, missing: int, parse: ParseTime
) -> None:
    """Decide which pods to create for a Job that sets `backoffLimitPerIndex`.

    The pods are added to `planned`, the pending changes for the Job. A completion index gets a new pod only
    after its own backoff has ended.
    """
    taken = _taken_indexes(job, counts)
    delays = []
    last: dict[int, core_v1.Pod] = {}
    for pod in counts.failed_pods:
        index = index_of(pod)
        if index not in last or index_failure_count(pod) >= index_failure_count(last[index]):
            last[index] = pod
    for index in free_indexes(missing + len(last), taken, job.spec.completions or 0):
        previous = last.get(index)
        failures = index_failure_count(previous) + 1 if previous else 0
        wait = finished_at(previous, parse) + _backoff(failures) - now if previous else 0.0
        if wait > 0:
            delays.append(wait)
        elif len(planned.create) < missing:
            planned.create.append(PodToCreate(index, failures))
    planned.requeue_after = min(delays, default=None)


def _backoff(failures: int) -> float:
    return min(MIN_BACKOFF_SECONDS * 2.0 ** min(failures - 1, 10), MAX_BACKOFF_SECONDS)


def _remaining_backoff(counts: PodCounts, now: float, *, parse: ParseTime) -> float:
    """Return the seconds until failed pods can be replaced.

    The backoff grows with the number of failures since the last success.
    """
    last_success = max((finished_at(pod, parse) for pod in counts.succeeded_pods), default=0.0)
    failed = [at for pod in counts.failed_pods if (at := finished_at(pod, parse)) > last_success]
    return max(failed) + _backoff(len(failed)) - now if failed else 0.0


def _requeue_at_deadline(job: batch_v1.Job, planned: Plan, now: float, *, started: float) -> None:
    deadline = job.spec.active_deadline_seconds
    if deadline is not None and started and not is_finished(planned.status):
        remaining = max(0.0, started + deadline - now)
        planned.requeue_after = (
            remaining if planned.requeue_after is None else min(planned.requeue_after, remaining)
        )


def _status(
    job: batch_v1.Job, counts: PodCounts, outcome: JobOutcome | None, now: float, *, started: str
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
    if outcome is None:
        return status
    status = outcome.with_interim_condition(status, now)
    all_pods_counted = not (counts.active or counts.terminating or counts.uncounted)
    return outcome.with_final_condition(status, now) if all_pods_counted else status


def _suspended_condition(job: batch_v1.Job, now: float) -> tuple[batch_v1.JobCondition, ...]:
    """Return the Job's conditions with the Suspended condition updated."""
    conditions = job.status.conditions
    desired = bool(job.spec.suspend)
    old = find_condition(conditions, "Suspended")
    if (old is not None and old.status == "True") == desired:
        return conditions
    reason_and_message = ("JobSuspended", "Job suspended") if desired else ("JobResumed", "Job resumed")
    new = batch_v1.JobCondition(
        type="Suspended",
        status=str(desired),
        reason=reason_and_message[0],
        message=reason_and_message[1],
        last_probe_time=format_time(now),
        last_transition_time=format_time(now),
    )
    return (*(c for c in conditions if c is not old), new)
