"""Decides whether a Job has succeeded or failed.

The outcome is first recorded as an interim condition. The final condition is added after all of the Job's
pods have terminated.
"""

from dataclasses import dataclass

import msgspec

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.types import batch_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.job import policy
from edgekube.server.controllers.job.pod_tracking import PodCounts
from edgekube.server.controllers.job.pods import has_backoff_limit_per_index

COMPLETE = "Complete"
FAILED = "Failed"
FAILURE_TARGET = "FailureTarget"
SUCCESS_CRITERIA_MET = "SuccessCriteriaMet"
DEFAULT_BACKOFF_LIMIT = 6


@dataclass(frozen=True, slots=True)
class JobOutcome:
    """Whether a Job succeeded or failed, with the reason and message for its conditions."""

    success: bool
    reason: str
    message: str

    def with_interim_condition(self, status: batch_v1.JobStatus, now: float) -> batch_v1.JobStatus:
        """Return the Job status with the SuccessCriteriaMet or FailureTarget condition added."""
        return _with_condition(status, self, SUCCESS_CRITERIA_MET if self.success else FAILURE_TARGET, now)

    def with_final_condition(self, status: batch_v1.JobStatus, now: float) -> batch_v1.JobStatus:
        """Return the Job status with the Complete or Failed condition added."""
        status = _with_condition(status, self, COMPLETE if self.success else FAILED, now)
        return msgspec.structs.replace(status, completion_time=format_time(now)) if self.success else status


def is_finished(status: batch_v1.JobStatus) -> bool:
    """Return whether a Job has the Complete or Failed condition."""
    return any(c.type in {COMPLETE, FAILED} and c.status == "True" for c in status.conditions)


def job_outcome(
    job: batch_v1.Job,
    counts: PodCounts,
    now: float,
    *,
    started: float,
    restarts: int = 0,
    old_only: bool = False,
) -> JobOutcome | None:
    """Return a Job's outcome, or None if it has neither succeeded nor failed yet.

    Args:
        job: The Job.
        counts: The Job's pods, counted by state.
        now: The current time in Unix seconds.
        started: The Job's start time in Unix seconds, or 0 if it has not started.
        restarts: The total restart count of its active pods.
        old_only: Return only an outcome that is already recorded in the Job's conditions.
    """
    for condition in job.status.conditions:
        if condition.type in {FAILURE_TARGET, SUCCESS_CRITERIA_MET} and condition.status == "True":
            return JobOutcome(condition.type == SUCCESS_CRITERIA_MET, condition.reason, condition.message)
    if old_only:
        return None
    if counts.failure_policy_message:
        return JobOutcome(success=False, reason="PodFailurePolicy", message=counts.failure_policy_message)
    return _failure_outcome(job, counts, now, started, restarts) or _completion_outcome(job, counts)


def _failure_outcome(
    job: batch_v1.Job, counts: PodCounts, now: float, started: float, restarts: int
) -> JobOutcome | None:
    spec = job.spec
    limit = DEFAULT_BACKOFF_LIMIT if spec.backoff_limit is None else spec.backoff_limit
    too_many_restarts = (
        spec.template.spec.restart_policy == "OnFailure" and restarts > 0 and restarts >= limit
    )
    if counts.failures > limit or too_many_restarts:
        return JobOutcome(
            success=False,
            reason="BackoffLimitExceeded",
            message="Job has reached the specified backoff limit",
        )
    deadline = spec.active_deadline_seconds
    if deadline is not None and started and not spec.suspend and now >= started + deadline:
        return JobOutcome(
            success=False, reason="DeadlineExceeded", message="Job was active longer than specified deadline"
        )
    if spec.max_failed_indexes is not None and len(counts.failed_indexes) > spec.max_failed_indexes:
        return JobOutcome(
            success=False,
            reason="MaxFailedIndexesExceeded",
            message="Job has exceeded the specified maximal number of failed indexes",
        )
    return None


def _completion_outcome(job: batch_v1.Job, counts: PodCounts) -> JobOutcome | None:
    if rule := policy.match_success_policy(job, counts.completed):
        return JobOutcome(success=True, reason="SuccessPolicy", message=rule)
    completed = JobOutcome(
        success=True, reason="CompletionsReached", message="Reached expected number of succeeded pods"
    )
    if job.spec.completions is None:
        return completed if counts.successes and not counts.active else None
    if has_backoff_limit_per_index(job) and counts.failed_indexes:
        all_indexes_finished = len(counts.completed | counts.failed_indexes) >= job.spec.completions
        return (
            JobOutcome(success=False, reason="FailedIndexes", message="Job has failed indexes")
            if all_indexes_finished
            else None
        )
    return completed if counts.successes >= job.spec.completions else None


def _with_condition(
    status: batch_v1.JobStatus, outcome: JobOutcome, kind: str, now: float
) -> batch_v1.JobStatus:
    if has_condition(status.conditions, kind):
        return status
    new = batch_v1.JobCondition(
        type=kind,
        status="True",
        reason=outcome.reason,
        message=outcome.message,
        last_probe_time=format_time(now),
        last_transition_time=format_time(now),
    )
    return msgspec.structs.replace(status, conditions=(*status.conditions, new))
