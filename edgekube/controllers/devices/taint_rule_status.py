"""The condition EvictionInProgress of a DeviceTaintRule (KEP-5055). Pure."""

from collections.abc import Collection
from typing import NamedTuple

from edgekube.api.helpers.device_taints import device_id, device_tolerations, results_of, selects
from edgekube.api.helpers.taints import NO_EXECUTE
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.controllers.nodes.taint_eviction import evict_at

IN_PROGRESS = "EvictionInProgress"


class RuleEffect(NamedTuple):
    """The numbers of devices that a rule selects, the pods that NoExecute has yet to evict, and how many it has."""

    published: int
    allocated: int
    pods: Collection[Key]
    evicted: int


def would_evict(rule: resource_v1.DeviceTaintRule, claim: resource_v1.ResourceClaim) -> bool:
    """Tell whether a rule ends a claim's pods sooner or later, if its effect is NoExecute."""
    taint = core_v1.Taint(key=rule.spec.taint.key, value=rule.spec.taint.value, effect=NO_EXECUTE)
    return any(
        evict_at(device_tolerations(result.tolerations), {taint: 0}, 0) is not None
        for result in results_of(claim)
        if selects(rule.spec.device_selector, device_id(result))
    )


def is_settled(rule: resource_v1.DeviceTaintRule) -> bool:
    """Tell whether a rule that evicts nothing has its forecast, which is made once."""
    return rule.spec.taint.effect != NO_EXECUTE and any(
        (each.type, each.observed_generation) == (IN_PROGRESS, rule.metadata.generation)
        for each in rule.status.conditions
    )


def plan(rule: resource_v1.DeviceTaintRule, effect: RuleEffect, *, now: str) -> tuple[meta_v1.Condition, ...]:
    """Return the rule's conditions."""
    conditions = {each.type: each for each in rule.status.conditions}
    (status, reason, message) = _verdict(rule.spec.taint.effect, effect)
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


def _verdict(kind: str, effect: RuleEffect) -> tuple[str, str, str]:
    pods = _count(len(effect.pods), "pod")
    places = _count(len({pod.namespace for pod in effect.pods}), "namespace")
    if kind != NO_EXECUTE:
        message = (
            f"{_count(effect.published, 'published device')} selected. {_count(effect.allocated, 'allocated device')} selected. "
            f"{pods} would be evicted in {places} if the effect was NoExecute. "
            "This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
        )
        return "False", "NoEffect" if kind == "None" else "OtherEffect", message
    done = f"{_count(effect.evicted, 'pod')} evicted since starting the controller."
    if effect.pods:
        return "True", "PodsPendingEviction", f"{pods} to be evicted in {places}. {done}"
    return "False", "Completed" if effect.evicted else "NotStarted", done


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
