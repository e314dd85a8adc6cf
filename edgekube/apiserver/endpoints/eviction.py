"""Implements the eviction subresource, which deletes a pod if its PodDisruptionBudget allows it.

An eviction decrements the budget's status with optimistic locking, so two evictions never use the same
disruption. The disruption controller later recalculates the budget. The module follows
pkg/registry/core/pod/storage/eviction.go.
"""

from dataclasses import replace
from datetime import datetime

import msgspec

from edgekube.api.errors import BadRequest, Cause, Conflict, Forbidden, InternalError, TooManyRequests
from edgekube.api.helpers.conditions import conditions_with, is_condition_true
from edgekube.api.validation.common.label_selector import matches
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.endpoints.request_context import RequestContext, check_body, success
from edgekube.apiserver.node.report_limits import is_mirror
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.deletion import DeleteOptions, options_from
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.clock import format_time
from edgekube.lib.json_types import JsonObject

POLICY = "policy/v1"
BUDGET = "PodDisruptionBudget"
DISRUPTED_PODS_LIMIT = 2000
"""The maximum number of evictions that the disruption controller has not yet confirmed."""
RETRY_SECONDS = 10
UPDATE_ATTEMPTS = 20
"""The number of attempts to evict a pod that needs no budget but keeps changing (EvictionsRetry)."""
CAUSE = "DisruptionBudget"
BUDGET_EXCEEDED = "Cannot evict pod as it would violate the pod's disruption budget."
SEVERAL_BUDGETS = (
    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
)
GUARDED_PHASES = ("Running", "Unknown", "")
DISRUPTION_TARGET = {
    "type": "DisruptionTarget",
    "status": "True",
    "reason": "EvictionByEvictionAPI",
    "message": "Eviction API: evicting",
}


async def evict(context: RequestContext) -> Response:
    """Evict a pod, as `kubectl drain` requests.

    Raises:
        TooManyRequests: The pod's disruption budget does not allow an eviction now.
    """
    target = context.target
    write = context.action()
    body = context.tree()
    if body.get("apiVersion") == "policy/v1beta1":  # Removed, but still accepted here.
        body["apiVersion"] = POLICY
    eviction = await context.offload.run(check_body, context, body, POLICY, "Eviction")
    if (eviction.get("metadata") or {}).get("name") != target.name:
        raise BadRequest("name in URL does not match name in Eviction object")
    eviction = await context.review(eviction, (POLICY, "Eviction"))
    write.reviewed = True
    options = options_from(eviction.get("deleteOptions") or {}, context.query)
    write.dry_run = write.dry_run or options.dry_run
    for attempt in range(UPDATE_ATTEMPTS):
        stored = await context.services.registry.stored(target)
        pod = stored.tree()
        _check_uid(target, options, pod)
        used_disruption = await _use_disruption(context, write, pod)
        delete_options = options
        if not used_disruption and not options.resource_version:
            # No disruption was used because of the pod's current state, so require that it does not change.
            delete_options = replace(options, resource_version=str(stored.revision))
        try:
            await _remove(context, write, delete_options)
        except Conflict:
            if used_disruption or options.resource_version or attempt == UPDATE_ATTEMPTS - 1:
                raise
            continue
        break
    return success(context, code=201)


def needs_budget(pod: JsonObject) -> bool:
    """Return True if PodDisruptionBudgets apply to a pod.

    They do not apply to pods that are pending, finished or terminating.
    """
    phase = (pod.get("status") or {}).get("phase", "")
    return phase in GUARDED_PHASES and "deletionTimestamp" not in pod["metadata"]


def may_evict_unhealthy(budget: JsonObject, pod: JsonObject) -> bool:
    """Return True if a pod is not ready and its PodDisruptionBudget allows evicting it (KEP-3017)."""
    if is_condition_true(pod, "Ready"):
        return False
    if budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow":
        return True
    state = budget.get("status") or {}
    desired = state.get("desiredHealthy", 0)
    return bool(desired > 0 and state.get("currentHealthy", 0) >= desired)


def take_disruption(budget: JsonObject, pod_name: str, now: datetime) -> None:
    """Record an eviction in the status of a PodDisruptionBudget, which is changed in place.

    Args:
        budget: The whole PodDisruptionBudget.
        pod_name: The name of the pod to evict, without its namespace.
        now: The time of the eviction, which is recorded in `status.disruptedPods`.

    Raises:
        TooManyRequests: The budget allows no disruption, or its status is outdated.
        Forbidden: `disruptionsAllowed` is negative, or too many earlier evictions still await confirmation by
            the disruption controller.
    """
    fields = budget["metadata"]
    state = budget.setdefault("status", {})
    name = fields["name"]
    if state.get("observedGeneration", 0) < fields.get("generation", 0):
        waiting = f"The disruption budget {name} is still being processed by the server."
        raise _too_many(waiting, retry_after=RETRY_SECONDS)
    allowed = state.get("disruptionsAllowed", 0)
    if allowed < 0:
        raise _forbidden(name, "pdb disruptions allowed is negative")
    if len(state.get("disruptedPods") or ()) > DISRUPTED_PODS_LIMIT:
        raise _forbidden(
            name, "DisruptedPods map too big - too many evictions not confirmed by PDB controller"
        )
    if allowed == 0:
        raise _too_many(_denial_reason(name, state))
    state["disruptionsAllowed"] = allowed - 1
    state["disruptedPods"] = {**(state.get("disruptedPods") or {}), pod_name: format_time(now)}
    if allowed == 1:
        _mark_exhausted(budget, now)


async def _use_disruption(context: RequestContext, write: WriteRequest, pod: JsonObject) -> bool:
    """Decrement `disruptionsAllowed` in the PodDisruptionBudget that covers a pod.

    Returns:
        False if the pod can be evicted without changing a budget.
    """
    # A mirror pod does not count toward any budget, and its labels are chosen by its node.
    if not needs_budget(pod) or is_mirror(pod):
        return False
    registry = context.services.registry
    resource = context.services.scheme.by_kind(POLICY, BUDGET)
    if resource is None:
        return False
    labels = pod["metadata"].get("labels") or {}
    budgets = [
        budget
        for budget in await registry.storage.list(resource, context.target.namespace)
        if (selector := budget["spec"].get("selector")) is not None and matches(selector, labels)
    ]
    if len(budgets) > 1:
        raise InternalError(SEVERAL_BUDGETS)
    if not budgets or may_evict_unhealthy(budgets[0], pod):
        return False

    def update(budget: JsonObject) -> JsonObject:
        take_disruption(budget, pod["metadata"]["name"], registry.now())
        return budget

    name = budgets[0]["metadata"]["name"]
    budget_write = WriteRequest(
        target=RequestTarget(resource, context.target.namespace, name), user=write.user, dry_run=write.dry_run
    )
    await registry.guaranteed_update(budget_write, update, strategy=STATUS)
    return True


async def _remove(context: RequestContext, write: WriteRequest, options: DeleteOptions) -> None:
    """Set the DisruptionTarget condition on the pod, then delete the pod."""
    registry = context.services.registry
    target = context.target

    def mark_disrupted(pod: JsonObject) -> JsonObject:
        version = pod["metadata"]["resourceVersion"]
        _check_uid(target, options, pod)
        if options.resource_version and options.resource_version != version:
            raise errors.conflict(target.resource, target.name)
        if needs_budget(pod):
            seen = {"observedGeneration": pod["metadata"].get("generation", 1)}
            _set_condition(pod, DISRUPTION_TARGET | seen, registry.now())
        return pod

    outcome = await registry.guaranteed_update(write, mark_disrupted, strategy=STATUS)
    if options.resource_version and not write.dry_run:
        version = msgspec.json.decode(outcome.body)["metadata"]["resourceVersion"]
        options = replace(options, resource_version=version)
    await registry.delete(write, options)


def _check_uid(target: RequestTarget, options: DeleteOptions, pod: JsonObject) -> None:
    uid = pod["metadata"]["uid"]
    if options.uid and options.uid != uid:
        raise errors.precondition(target.resource, target.name, options.uid, uid)


def _set_condition(obj: JsonObject, condition: JsonObject, now: datetime) -> None:
    """Set a condition. Its lastTransitionTime changes only if its status changes."""
    state = obj.setdefault("status", {})
    state["conditions"] = conditions_with(state, condition, now=format_time(now))


def _mark_exhausted(budget: JsonObject, now: datetime) -> None:
    _set_condition(
        budget,
        {
            "type": "DisruptionAllowed",
            "status": "False",
            "reason": "InsufficientPods",
            "message": "",
            "observedGeneration": budget["status"].get("observedGeneration", 0),
        },
        now,
    )


def _denial_reason(name: str, state: JsonObject) -> str:
    for condition in state.get("conditions") or ():
        if condition.get("type") == "DisruptionAllowed" and condition.get("reason") == "SyncFailed":
            message = condition.get("message", "")
            return (
                f"The disruption budget {name} does not allow evicting pods currently "
                f"because it failed sync: {message}"
            )
    desired = state.get("desiredHealthy", 0)
    current = state.get("currentHealthy", 0)
    return f"The disruption budget {name} needs {desired} healthy pods and has {current} currently"


def _too_many(reason: str, *, retry_after: int = 0) -> TooManyRequests:
    return TooManyRequests(BUDGET_EXCEEDED, causes=[Cause(CAUSE, reason)], retry_after=retry_after)


def _forbidden(name: str, reason: str) -> Forbidden:
    return Forbidden(
        f'poddisruptionbudgets.policy "{name}" is forbidden: {reason}',
        group="policy",
        kind="poddisruptionbudgets",
        name=name,
    )
