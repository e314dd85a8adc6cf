"""Evaluates a Job's pod failure policy (KEP-3329) and success policy (KEP-3998)."""

from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from edgekube.api.types import batch_v1, core_v1
from edgekube.server.controllers.job.indexes import count_within, parse_ranges

COUNT = "Count"
IGNORE = "Ignore"
FAIL_JOB = "FailJob"
FAIL_INDEX = "FailIndex"


class PodFailureAction(NamedTuple):
    """The action that a Job's `podFailurePolicy` requires for a failed pod.

    It includes a message that explains which rule matched.
    """

    action: str
    message: str = ""


def match_pod_failure_policy(job: batch_v1.Job, pod: core_v1.Pod) -> PodFailureAction:
    """Return the action of the first podFailurePolicy rule that matches a failed pod."""
    policy = job.spec.pod_failure_policy
    if policy is None or pod.status.phase != "Failed":
        return PodFailureAction(COUNT)
    for number, rule in enumerate(policy.rules):
        description = _describe_match(rule, pod)
        if description:
            return PodFailureAction(
                rule.action, f"{description} matching {rule.action} rule at index {number}"
            )
    return PodFailureAction(COUNT)


def _describe_match(rule: batch_v1.PodFailurePolicyRule, pod: core_v1.Pod) -> str:
    """Describe how a failed pod matches a `podFailurePolicy` rule, or return "" if it does not."""
    pod_name = f"{pod.metadata.namespace}/{pod.metadata.name}"
    if codes := rule.on_exit_codes:
        for status in _container_statuses(pod):
            state = status.state.terminated if status.state else None
            if codes.container_name not in {"", status.name} or state is None or not state.exit_code:
                continue
            if (state.exit_code in codes.values) == (codes.operator == "In"):
                return f"Container {status.name} for pod {pod_name} failed with exit code {state.exit_code}"
        return ""
    for pattern in rule.on_pod_conditions:
        for condition in pod.status.conditions:
            if condition.type == pattern.type and condition.status == (pattern.status or "True"):
                return f"Pod {pod_name} has condition {condition.type}"
    return ""


def _container_statuses(pod: core_v1.Pod) -> Iterator[core_v1.ContainerStatus]:
    yield from pod.status.container_statuses
    yield from pod.status.init_container_statuses


def match_success_policy(job: batch_v1.Job, completed: AbstractSet[int]) -> str:
    """Return a message naming the `successPolicy` rule that a Job satisfies, or "" if there is none."""
    policy = job.spec.success_policy
    for number, rule in enumerate(policy.rules if policy else ()):
        counted = len(completed)
        if rule.succeeded_indexes:
            required = parse_ranges(rule.succeeded_indexes, job.spec.completions or 0)
            counted = count_within(completed, required)
            if rule.succeeded_count is None and counted != sum(map(len, required)):
                continue
        if rule.succeeded_count is not None and counted < rule.succeeded_count:
            continue
        return f"Matched rules at index {number}"
    return ""
