"""Computes the EvictionInProgress condition of a DeviceTaintRule (KEP-5055).

The functions in this module do no I/O.
"""

from collections.abc import Collection
from typing import NamedTuple

from edgekube.api.helpers.device_taints import device_id, device_tolerations, results_of, selects
from edgekube.api.helpers.taints import NO_EXECUTE
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.server.controllers.nodes.taint_eviction import evict_at

IN_PROGRESS = "EvictionInProgress"


class RuleEffect(NamedTuple):
    """The devices and pods that a DeviceTaintRule affects."""

    published: int
    """The number of published devices that the rule selects."""
    allocated: int
    """The number of allocated devices that the rule selects."""
    pods: Collection[Key]
    """The pods that have yet to be evicted, or that would be if the effect were NoExecute."""
    evicted: int
    """The number of pods that have been evicted so far."""


def would_evict(rule: resource_v1.DeviceTaintRule, claim: resource_v1.ResourceClaim) -> bool:
    """Return whether a DeviceTaintRule would eventually evict the pods of a ResourceClaim.

    The rule is evaluated as if its effect were NoExecute.
    """
    taint = core_v1.Taint(key=rule.spec.taint.key, value=rule.spec.taint.value, effect=NO_EXECUTE)
    return any(
        evict_at(device_tolerations(result.tolerations), {taint: 0}, 0) is not None
        for result in results_of(claim)
        if selects(rule.spec.device_selector, device_id(result))
    )


def is_settled(rule: resource_v1.DeviceTaintRule) -> bool:
    """Return whether a DeviceTaintRule needs no further status update.

    This is true if its effect is not NoExecute and it already has an EvictionInProgress condition for its
    current generation. For such rules, the condition is computed only once.
    """
    return rule.spec.taint.effect != NO_EXECUTE and any(
        (condition.type, condition.observed_generation) == (IN_PROGRESS, rule.metadata.generation)
        for condition in rule.status.conditions
    )


def plan(rule: resource_v1.DeviceTaintRule, effect: RuleEffect, *, now: str) -> tuple[meta_v1.Condition, ...]:
    """Return a DeviceTaintRule's conditions with EvictionInProgress updated.

    Args:
        rule: The DeviceTaintRule.
        effect: The devices and pods that it affects.
        now: The current time in RFC 3339 format.
    """
    conditions = {condition.type: condition for condition in rule.status.conditions}
    (status, reason, message) = _condition_fields(rule.spec.taint.effect, effect)
    old = conditions.get(IN_PROGRESS)
    conditions[IN_PROGRESS] = meta_v1.Condition(
        type=IN_PROGRESS,
        status=status,
        reason=reason,
        message=message,
        observed_generation=rule.metadata.generation,
        last_transition_time=old.last_transition_time if old and old.status == status else now,
    )
    return tuple(conditions.values())


def _condition_fields(kind: str, effect: RuleEffect) -> tuple[str, str, str]:
    """Return the status, reason and message of a DeviceTaintRule's EvictionInProgress condition.

    Args:
        kind: The effect of the rule's taint, such as "NoExecute".
        effect: The devices and pods that the rule affects.
    """
    pods = _pluralize(len(effect.pods), "pod")
    namespaces = _pluralize(len({pod.namespace for pod in effect.pods}), "namespace")
    if kind != NO_EXECUTE:
        message = (
            f"{_pluralize(effect.published, 'published device')} selected. "
            f"{_pluralize(effect.allocated, 'allocated device')} selected. "
            f"{pods} would be evicted in {namespaces} if the effect was NoExecute. "
            "This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
        )
        return "False", "NoEffect" if kind == "None" else "OtherEffect", message
    evicted_message = f"{_pluralize(effect.evicted, 'pod')} evicted since starting the controller."
    if effect.pods:
        return "True", "PodsPendingEviction", f"{pods} to be evicted in {namespaces}. {evicted_message}"
    return "False", "Completed" if effect.evicted else "NotStarted", evicted_message


def _pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
