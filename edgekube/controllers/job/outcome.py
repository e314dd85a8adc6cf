"""Outcome of a Job: first an interim condition, and the final one once its pods have terminated."""

from dataclasses import dataclass

import msgspec

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.types import batch_v1
from edgekube.controllers.job import policy
from edgekube.controllers.job.pod_tracking import PodCounts
from edgekube.controllers.job.pods import has_backoff_limit_per_index
from edgekube.lib.clock import format_time

COMPLETE = "Complete"
FAILED = "Failed"
FAILURE_TARGET = "FailureTarget"
SUCCESS_CRITERIA_MET = "SuccessCriteriaMet"
DEFAULT_BACKOFF_LIMIT = 6


@dataclass(frozen=True, slots=True)
class JobOutcome:
    """Whether the Job succeeded, with reason and message of its conditions."""

    success: bool
    reason: str
    message: str

    def with_interim_condition(self, status: batch_v1.JobStatus, now: float) -> batch_v1.JobStatus:
        """Add SuccessCriteriaMet or FailureTarget."""
        return _with(status, self, SUCCESS_CRITERIA_MET if self.success else FAILURE_TARGET, now)

    def with_final_condition(self, status: batch_v1.JobStatus, now: float) -> batch_v1.JobStatus:
        """Add Complete or Failed."""
        status = _with(status, self, COMPLETE if self.success else FAILED, now)
        return msgspec.structs.replace(status, completion_time=format_time(now)) if self.success else status


def is_finished(status: batch_v1.JobStatus) -> bool:
    """Tell whether the Job is Complete or Failed."""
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
    """Return the outcome; None while the Job runs. `started` is in Unix seconds, `restarts` those of running pods."""
    for condition in job.status.conditions:
        if condition.type in {FAILURE_TARGET, SUCCESS_CRITERIA_MET} and condition.status == "True":
            return JobOutcome(condition.type == SUCCESS_CRITERIA_MET, condition.reason, condition.message)
    if old_only:
        return None
    if counts.failure_policy_message:
        return JobOutcome(success=False, reason="PodFailurePolicy", message=counts.failure_policy_message)
    return _failed(job, counts, now, started, restarts) or _succeeded(job, counts)


def _failed(
    job: batch_v1.Job, counts: PodCounts, now: float, started: float, restarts: int
) -> JobOutcome | None:
    spec = job.spec
    limit = DEFAULT_BACKOFF_LIMIT if spec.backoff_limit is None else spec.backoff_limit
    again = spec.template.spec.restart_policy == "OnFailure" and restarts > 0 and restarts >= limit
    if counts.failures > limit or again:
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


def _succeeded(job: batch_v1.Job, counts: PodCounts) -> JobOutcome | None:
    if rule := policy.match_success_policy(job, counts.completed):
        return JobOutcome(success=True, reason="SuccessPolicy", message=rule)
    done = JobOutcome(
        success=True, reason="CompletionsReached", message="Reached expected number of succeeded pods"
    )
    if job.spec.completions is None:
        return done if counts.successes and not counts.active else None
    if has_backoff_limit_per_index(job) and counts.failed_indexes:
        over = len(counts.completed | counts.failed_indexes) >= job.spec.completions
        return (
            JobOutcome(success=False, reason="FailedIndexes", message="Job has failed indexes")
            if over
            else None
        )
    return done if counts.successes >= job.spec.completions else None


def _with(status: batch_v1.JobStatus, said: JobOutcome, kind: str, now: float) -> batch_v1.JobStatus:
    if has_condition(status.conditions, kind):
        return status
    new = batch_v1.JobCondition(
        type=kind,
        status="True",
        reason=said.reason,
        message=said.message,
        last_probe_time=format_time(now),
        last_transition_time=format_time(now),
    )
    return msgspec.structs.replace(status, conditions=(*status.conditions, new))
