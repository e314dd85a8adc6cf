"""
Counting a Job's finished pods exactly once (KEP-2307).

A finished pod keeps a finalizer until it is counted: its uid is first written to
`uncountedTerminatedPods`, then the finalizer goes, then the counters rise and the uid is dropped.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from edgekube.api.types import batch_v1, core_v1
from edgekube.controllers.job import policy
from edgekube.controllers.job.indexes import index_of, parse_indexes
from edgekube.controllers.job.pods import (
    has_backoff_limit_per_index,
    index_failure_count,
    is_indexed,
    is_tracked,
)

NONE = batch_v1.UncountedTerminatedPods()


@dataclass(slots=True)
class PodCounts:
    """Pods of a Job by state, after this reconcile's counting."""

    succeeded: int = 0
    """Succeeded pods in the status, without uncounted ones."""
    failed: int = 0
    uncounted: dict[str, bool] = field(default_factory=dict)
    """Finished pods that the status does not count yet: uid → whether it succeeded."""
    completed: set[int] = field(default_factory=set)
    failed_indexes: set[int] = field(default_factory=set)
    active: list[core_v1.Pod] = field(default_factory=list)
    terminating: list[core_v1.Pod] = field(default_factory=list)
    finished: list[core_v1.Pod] = field(default_factory=list)
    """Finished pods that still have the tracking finalizer."""
    failed_pods: list[core_v1.Pod] = field(default_factory=list)
    """All failed pods, counted or not."""
    succeeded_pods: list[core_v1.Pod] = field(default_factory=list)
    failure_policy_message: str = ""
    """Message of the podFailurePolicy rule that fails the Job; "" if none does."""

    @property
    def successes(self) -> int:
        """Number of succeeded pods, uncounted ones included."""
        return self.succeeded + sum(self.uncounted.values())

    @property
    def failures(self) -> int:
        """Number of failed pods, uncounted ones included."""
        return self.failed + len(self.uncounted) - sum(self.uncounted.values())


def only_replaces_failed_pods(job: batch_v1.Job) -> bool:
    """Tell whether terminating pods are replaced only after they failed (podReplacementPolicy, KEP-3939)."""
    return job.spec.pod_replacement_policy == "Failed"


def count_pods(job: batch_v1.Job, pods: Sequence[core_v1.Pod], *, ending: bool) -> PodCounts:
    """Count a Job's pods; with `ending`, pods still running were stopped with the Job and count as failed."""
    status = job.status
    completions = (job.spec.completions or 0) if is_indexed(job) else 0
    counts = PodCounts(
        succeeded=status.succeeded or 0,
        failed=status.failed or 0,
        completed=parse_indexes(status.completed_indexes, completions),
        failed_indexes=parse_indexes(status.failed_indexes, completions),
    )
    held = {pod.metadata.uid for pod in pods if is_tracked(pod)}
    before = status.uncounted_terminated_pods or NONE
    for uid in before.succeeded:
        _settle(counts, uid, held, success=True)
    for uid in before.failed:
        _settle(counts, uid, held, success=False)
    for pod in pods:
        _sort(job, counts, pod, ending=ending)
    if is_indexed(job):
        # An index counts once, however many of its pods succeeded.
        counts.succeeded = len(counts.completed)
    return counts


def _settle(counts: PodCounts, uid: str, held: set[str], *, success: bool) -> None:
    if uid in held:
        counts.uncounted[uid] = success
    elif success:
        counts.succeeded += 1
    else:
        counts.failed += 1


def _sort(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod, *, ending: bool) -> None:
    phase = pod.status.phase
    going = bool(pod.metadata.deletion_timestamp)
    if phase == "Succeeded":
        _succeeded(job, counts, pod)
    elif phase == "Failed" or (
        going and is_tracked(pod) and (ending or _has_stopped(pod) or not only_replaces_failed_pods(job))
    ):
        # A stopped pod must not delay its replacement. With backoffLimitPerIndex, its finalizer is removed
        # only after the replacement exists, so each would wait for the other.
        is_replaceable = only_replaces_failed_pods(job) and _has_stopped(pod)
        if going and phase != "Failed" and not is_replaceable:
            counts.terminating.append(pod)
        _failed(job, counts, pod)
    elif going:
        counts.terminating.append(pod)
    else:
        counts.active.append(pod)


def _has_stopped(pod: core_v1.Pod) -> bool:
    """Tell whether a deleted pod runs nowhere, whatever its phase says: only finalizers keep it."""
    return bool(pod.metadata.deletion_timestamp) and not pod.metadata.deletion_grace_period_seconds


def _succeeded(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod) -> None:
    counts.succeeded_pods.append(pod)
    if not is_tracked(pod):
        return
    counts.finished.append(pod)
    if not is_indexed(job):
        counts.uncounted[pod.metadata.uid] = True
    elif 0 <= (index := index_of(pod)) < (job.spec.completions or 0):
        # completedIndexes records the index, so the pod's uid need not be stored.
        counts.completed.add(index)


def _failed(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod) -> None:
    counts.failed_pods.append(pod)
    if not is_tracked(pod):
        return
    counts.finished.append(pod)
    said = policy.match_pod_failure_policy(job, pod)
    if said.action == policy.FAIL_JOB and not counts.failure_policy_message:
        counts.failure_policy_message = said.message
    limit = job.spec.backoff_limit_per_index
    spent = limit is not None and index_failure_count(pod) >= limit and said.action != policy.IGNORE
    if has_backoff_limit_per_index(job) and (said.action == policy.FAIL_INDEX or spent):
        counts.failed_indexes.add(index_of(pod))
    if said.action != policy.IGNORE:
        counts.uncounted[pod.metadata.uid] = False
