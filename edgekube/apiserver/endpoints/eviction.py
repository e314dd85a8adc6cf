"""
The eviction subresource (policy/v1): deletes a pod if its PodDisruptionBudget allows a disruption.

Source: pkg/registry/core/pod/storage/eviction.go. The budget is spent by an optimistic update of its
status, so two evictions never share one disruption; its controller fills it up again.
"""

from dataclasses import replace
from datetime import datetime

import msgspec

from edgekube.api.errors import BadRequest, Cause, Conflict, Forbidden, InternalError, TooManyRequests
from edgekube.api.helpers.conditions import is_condition_true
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
"""Evictions that a budget's controller has not seen yet."""
RETRY_SECONDS = 10
UPDATE_ATTEMPTS = 20
"""How often a pod that needs no budget may change while it is evicted (EvictionsRetry in Kubernetes)."""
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
    """Delete a pod on behalf of a drain; raises TooManyRequests when its budget does not allow it now."""
    target = context.target
    action = context.action()
    sent = context.tree()
    if sent.get("apiVersion") == "policy/v1beta1":  # Gone as a version, but still taken here.
        sent["apiVersion"] = POLICY
    eviction = await context.offload.run(check_body, context, sent, POLICY, "Eviction")
    if (eviction.get("metadata") or {}).get("name", target.name) != target.name:
        raise BadRequest("name in URL does not match name in Eviction object")
    eviction = await context.review(eviction, (POLICY, "Eviction"))
    action.reviewed = True
    options = options_from(eviction.get("deleteOptions") or {}, context.query)
    action.dry_run = action.dry_run or options.dry_run
    for attempt in range(UPDATE_ATTEMPTS):
        stored = await context.services.registry.stored(target)
        pod = stored.tree()
        _check_uid(target, options, pod)
        spent = await _permitted(context, action, pod)
        asked = options
        if not spent and not options.resource_version:
            # Nothing was spent because of how the pod is now; if it changes meanwhile that is void.
            asked = replace(options, resource_version=str(stored.revision))
        try:
            await _remove(context, action, asked)
        except Conflict:
            if spent or options.resource_version or attempt == UPDATE_ATTEMPTS - 1:
                raise
            continue
        break
    return success(context, code=201)


def needs_budget(pod: JsonObject) -> bool:
    """Whether a disruption budget applies: not to pods that are pending, finished or terminating."""
    phase = (pod.get("status") or {}).get("phase", "")
    return phase in GUARDED_PHASES and "deletionTimestamp" not in pod["metadata"]


def is_ready(pod: JsonObject) -> bool:
    """Whether a pod is healthy, as budgets count."""
    return is_condition_true(pod, "Ready")


def may_evict_unhealthy(budget: JsonObject, pod: JsonObject) -> bool:
    """Whether the pod is not ready and may go for that reason (KEP-3017)."""
    if is_ready(pod):
        return False
    if budget["spec"].get("unhealthyPodEvictionPolicy") == "AlwaysAllow":
        return True
    state = budget.get("status") or {}
    desired = state.get("desiredHealthy", 0)
    return bool(desired > 0 and state.get("currentHealthy", 0) >= desired)


def take_disruption(budget: JsonObject, pod_name: str, now: datetime) -> None:
    """Take one disruption from a budget's status; raises TooManyRequests or Forbidden."""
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
        raise _too_many(_why_none(name, state))
    state["disruptionsAllowed"] = allowed - 1
    state["disruptedPods"] = {**(state.get("disruptedPods") or {}), pod_name: format_time(now)}
    if allowed == 1:
        _exhausted(budget, now)


async def _permitted(context: RequestContext, action: WriteRequest, pod: JsonObject) -> bool:
    """Return whether a disruption was spent on the pod; False: it needs none."""
    # A mirror pod counts for no budget, and its node chose its labels.
    if not needs_budget(pod) or is_mirror(pod):
        return False
    registry = context.services.registry
    row = context.services.scheme.by_kind(POLICY, BUDGET)
    if row is None:
        return False
    labels = pod["metadata"].get("labels") or {}
    found = [
        budget
        for budget in await registry.storage.list(row, context.target.namespace)
        if (selector := budget["spec"].get("selector")) is not None and matches(selector, labels)
    ]
    if len(found) > 1:
        raise InternalError(SEVERAL_BUDGETS)
    if not found or may_evict_unhealthy(found[0], pod):
        return False

    def update(budget: JsonObject) -> JsonObject:
        take_disruption(budget, pod["metadata"]["name"], registry.now())
        return budget

    name = found[0]["metadata"]["name"]
    mine = WriteRequest(
        target=RequestTarget(row, context.target.namespace, name), user=action.user, dry_run=action.dry_run
    )
    await registry.guaranteed_update(mine, update, part=STATUS)
    return True


async def _remove(context: RequestContext, action: WriteRequest, options: DeleteOptions) -> None:
    """Set the pod's condition DisruptionTarget, then delete it."""
    registry = context.services.registry
    target = context.target

    def condemned(pod: JsonObject) -> JsonObject:
        version = pod["metadata"]["resourceVersion"]
        _check_uid(target, options, pod)
        if options.resource_version and options.resource_version != version:
            raise errors.conflict(target.row, target.name)
        if needs_budget(pod):
            seen = {"observedGeneration": pod["metadata"].get("generation", 1)}
            _condition(pod, DISRUPTION_TARGET | seen, registry.now())
        return pod

    outcome = await registry.guaranteed_update(action, condemned, part=STATUS)
    if options.resource_version and not action.dry_run:
        version = msgspec.json.decode(outcome.body)["metadata"]["resourceVersion"]
        options = replace(options, resource_version=version)
    await registry.delete(action, options)


def _check_uid(target: RequestTarget, options: DeleteOptions, pod: JsonObject) -> None:
    uid = pod["metadata"]["uid"]
    if options.uid and options.uid != uid:
        raise errors.precondition(target.row, target.name, options.uid, uid)


def _condition(obj: JsonObject, condition: JsonObject, now: datetime) -> None:
    """Set a condition; it changes its time only when its status changes."""
    state = obj.setdefault("status", {})
    others = []
    before = None
    for one in state.get("conditions") or ():
        if one.get("type") == condition["type"]:
            before = one
        else:
            others.append(one)
    same = before is not None and before.get("status") == condition["status"]
    since = (
        before["lastTransitionTime"]
        if same and before and "lastTransitionTime" in before
        else format_time(now)
    )
    state["conditions"] = [*others, {**condition, "lastTransitionTime": since}]


def _exhausted(budget: JsonObject, now: datetime) -> None:
    _condition(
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


def _why_none(name: str, state: JsonObject) -> str:
    for condition in state.get("conditions") or ():
        if condition.get("type") == "DisruptionAllowed" and condition.get("reason") == "SyncFailed":
            message = condition.get("message", "")
            return f"The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
    needs = state.get("desiredHealthy", 0)
    has = state.get("currentHealthy", 0)
    return f"The disruption budget {name} needs {needs} healthy pods and has {has} currently"


def _too_many(why: str, *, retry_after: int = 0) -> TooManyRequests:
    return TooManyRequests(BUDGET_EXCEEDED, causes=[Cause(CAUSE, why)], retry_after=retry_after)


def _forbidden(name: str, why: str) -> Forbidden:
    return Forbidden(
        f'poddisruptionbudgets.policy "{name}" is forbidden: {why}',
        group="policy",
        kind="poddisruptionbudgets",
        name=name,
    )
