"""Counts each finished pod of a Job exactly once (KEP-2307).

A finished pod keeps its tracking finalizer until it has been counted. Counting takes three steps:

- The pod's UID is added to the Job's `status.uncountedTerminatedPods`.
- The finalizer is removed from the pod.
- The `succeeded` or `failed` counter is incremented, and the UID is removed from the list.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from edgekube.api.types import batch_v1, core_v1
from edgekube.server.controllers.job import policy
from edgekube.server.controllers.job.indexes import index_of, parse_indexes
from edgekube.server.controllers.job.pods import (
    has_backoff_limit_per_index,
    index_failure_count,
    is_indexed,
    is_tracked,
)

_NO_UNCOUNTED_PODS = batch_v1.UncountedTerminatedPods()


@dataclass(slots=True)
class PodCounts:
    """A Job's pods grouped by state, and the Job's new counts of succeeded and failed pods."""

    succeeded: int = 0
    """The number of succeeded pods for the status, excluding those in `uncounted`."""
    failed: int = 0
    uncounted: dict[str, bool] = field(default_factory=dict)
    """Maps the UID of each finished pod that the status does not count yet to whether it succeeded."""
    completed: set[int] = field(default_factory=set)
    failed_indexes: set[int] = field(default_factory=set)
    active: list[core_v1.Pod] = field(default_factory=list)
    terminating: list[core_v1.Pod] = field(default_factory=list)
    finished: list[core_v1.Pod] = field(default_factory=list)
    """The finished pods that still have the tracking finalizer."""
    failed_pods: list[core_v1.Pod] = field(default_factory=list)
    """All failed pods, whether or not they have been counted."""
    succeeded_pods: list[core_v1.Pod] = field(default_factory=list)
    failure_policy_message: str = ""
    """The message of the `podFailurePolicy` rule that fails the Job, or "" if no rule does."""

    @property
    def successes(self) -> int:
        """The number of succeeded pods, including those still in `uncountedTerminatedPods`."""
        return self.succeeded + sum(self.uncounted.values())

    @property
    def failures(self) -> int:
        """The number of failed pods, including those still in `uncountedTerminatedPods`."""
        return self.failed + len(self.uncounted) - sum(self.uncounted.values())


def only_replaces_failed_pods(job: batch_v1.Job) -> bool:
    """Return whether a Job replaces terminating pods only after they have failed (KEP-3939)."""
    return job.spec.pod_replacement_policy == "Failed"


def count_pods(job: batch_v1.Job, pods: Sequence[core_v1.Pod], *, ending: bool) -> PodCounts:
    """Group a Job's pods by state and update its counters.

    Args:
        job: The Job, whose status holds the previous counts.
        pods: The pods that it controls.
        ending: Whether the Job has an outcome or is being deleted. Its terminating pods then count as failed.
    """
    status = job.status
    completions = (job.spec.completions or 0) if is_indexed(job) else 0
    counts = PodCounts(
        succeeded=status.succeeded or 0,
        failed=status.failed or 0,
        completed=parse_indexes(status.completed_indexes, completions),
        failed_indexes=parse_indexes(status.failed_indexes, completions),
    )
    tracked_uids = {pod.metadata.uid for pod in pods if is_tracked(pod)}
    previous = status.uncounted_terminated_pods or _NO_UNCOUNTED_PODS
    for uid in previous.succeeded:
        _count_if_untracked(counts, uid, tracked_uids, success=True)
    for uid in previous.failed:
        _count_if_untracked(counts, uid, tracked_uids, success=False)
    for pod in pods:
        _classify_pod(job, counts, pod, ending=ending)
    if is_indexed(job):
        # An index counts only once, even if several of its pods succeeded.
        counts.succeeded = len(counts.completed)
    return counts


def _count_if_untracked(counts: PodCounts, uid: str, tracked_uids: set[str], *, success: bool) -> None:
    """Move a pod from a Job's `uncountedTerminatedPods` to its succeeded or failed count.

    Nothing changes while the pod still has the Job tracking finalizer.
    """
    if uid in tracked_uids:
        counts.uncounted[uid] = success
    elif success:
        counts.succeeded += 1
    else:
        counts.failed += 1


def _classify_pod(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod, *, ending: bool) -> None:
    phase = pod.status.phase
    is_deleted = bool(pod.metadata.deletion_timestamp)
    if phase == "Succeeded":
        _record_success(job, counts, pod)
    elif phase == "Failed" or (
        is_deleted and is_tracked(pod) and (ending or _has_stopped(pod) or not only_replaces_failed_pods(job))
    ):
        # A stopped pod must not delay its replacement. With backoffLimitPerIndex, its finalizer is removed
        # only after the replacement exists, so each would wait for the other.
        is_replaceable = only_replaces_failed_pods(job) and _has_stopped(pod)
        if is_deleted and phase != "Failed" and not is_replaceable:
            counts.terminating.append(pod)
        _record_failure(job, counts, pod)
    elif is_deleted:
        counts.terminating.append(pod)
    else:
        counts.active.append(pod)


def _has_stopped(pod: core_v1.Pod) -> bool:
    """Return whether a deleted pod has stopped and only waits for its finalizers to be removed.

    The result does not depend on the pod's `status.phase`.
    """
    return bool(pod.metadata.deletion_timestamp) and not pod.metadata.deletion_grace_period_seconds


def _record_success(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod) -> None:
    counts.succeeded_pods.append(pod)
    if not is_tracked(pod):
        return
    counts.finished.append(pod)
    if not is_indexed(job):
        counts.uncounted[pod.metadata.uid] = True
    elif 0 <= (index := index_of(pod)) < (job.spec.completions or 0):
        # `completedIndexes` records the index, so the pod's UID does not need to be stored.
        counts.completed.add(index)


def _record_failure(job: batch_v1.Job, counts: PodCounts, pod: core_v1.Pod) -> None:
    counts.failed_pods.append(pod)
    if not is_tracked(pod):
        return
    counts.finished.append(pod)
    match = policy.match_pod_failure_policy(job, pod)
    if match.action == policy.FAIL_JOB and not counts.failure_policy_message:
        counts.failure_policy_message = match.message
    limit = job.spec.backoff_limit_per_index
    is_limit_reached = (
        limit is not None and index_failure_count(pod) >= limit and match.action != policy.IGNORE
    )
    if has_backoff_limit_per_index(job) and (match.action == policy.FAIL_INDEX or is_limit_reached):
        counts.failed_indexes.add(index_of(pod))
    if match.action != policy.IGNORE:
        counts.uncounted[pod.metadata.uid] = False
