"""Decides whether the ResourceQuotas of a namespace have room for the next version of a workload.

Admission cannot answer that, because it still counts the old pods. The functions in this module do no I/O.
"""

from collections.abc import Iterable

from msgspec import to_builtins

from edgekube.api.quota import evaluation
from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.workload import Workload, replicas_of


def quota_refusal(workload: Workload, new: core_v1.Pod, *, quotas: Iterable[core_v1.ResourceQuota]) -> str:
    """Return why the quotas cannot hold the workload once each replica is like `new`, or "" if they can.

    Args:
        new: A pod as admission would store it, with the defaults of LimitRanges.
    """
    evaluator = evaluation.evaluator_of("pods")
    old_pods = to_builtins(workload.pods)
    new_pod = to_builtins(new)
    count = len(replicas_of(workload)) + min(workload.missing, 0)
    for stored in quotas:
        quota = to_builtins(stored)
        hard = stored.spec.hard
        for old in old_pods:
            if evaluation.matches_quota(quota, evaluator, old, hard):
                quota = evaluation.refunded(quota, evaluator.usage(old, 0))
        for _ in range(count):
            decision = evaluation.decide([quota], evaluator, new_pod, None)
            if decision.cause:
                return decision.refusal
            for _name, cost in decision.charges:
                quota = evaluation.charged(quota, cost)
    return ""
