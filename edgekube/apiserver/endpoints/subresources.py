"""Handlers of subresources, as a table: (group resource, subresource) → verb → function."""

from collections.abc import Mapping

import msgspec

from edgekube.api.errors import BadRequest, Cause, Conflict, NotFound
from edgekube.api.resource import Key
from edgekube.apiserver.admission.pod_node import topology_labels
from edgekube.apiserver.authn.service_accounts import BOUND_OBJECTS
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.endpoints import eviction, scale, verbs
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler, check_body, success
from edgekube.apiserver.node.token_requests import DEFAULT_TOKEN_SECONDS, check_token
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.subresource_strategy import (
    APPROVAL,
    CSR_STATUS,
    EPHEMERAL_CONTAINERS,
    FINALIZE,
    RESIZE,
    STATUS,
)
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject

MIN_TOKEN_SECONDS = 600
MAX_TOKEN_SECONDS = 1 << 32


# --- pods


async def bind(context: RequestContext) -> Response:
    """Assign a pod to a node (`pods/<name>/binding`, and `bindings` with the pod's name inside)."""
    binding = await context.offload.run(check_body, context, context.tree(), "v1", "Binding")
    if binding.get("metadata", {}).get("name", context.target.name) != context.target.name:
        raise BadRequest("name in URL does not match name in Binding object")
    return await bind_pod(context, context.target, binding)


async def bind_pod(context: RequestContext, target: RequestTarget, binding: JsonObject) -> Response:
    """Set spec.nodeName and the PodScheduled condition."""
    binding = await context.review(
        binding, ("v1", "Binding"), target=msgspec.structs.replace(target, subresource="binding")
    )
    node = _node_of(binding)
    meta = binding.get("metadata") or {}
    topology = await topology_labels(context.services.registry.storage, node)
    meta = {**meta, "labels": {**meta.get("labels", {}), **topology}}

    def bound(pod: JsonObject) -> None:
        name = target.name
        spec = pod["spec"]
        if meta.get("uid"):
            pod_uid = pod["metadata"]["uid"]
            if meta["uid"] != pod_uid:
                raise errors.precondition(target.row, name, meta["uid"], pod_uid)
        if "deletionTimestamp" in pod["metadata"]:
            raise _unbindable(target, f"pod {name} is being deleted, cannot be assigned to a host")
        if spec.get("nodeName"):
            raise _unbindable(target, f'pod {name} is already assigned to node "{spec["nodeName"]}"')
        if spec.get("schedulingGates"):
            raise _unbindable(target, f"pod {name} has non-empty .spec.schedulingGates")
        spec["nodeName"] = node
        for field in ("annotations", "labels"):
            if meta.get(field):
                pod["metadata"].setdefault(field, {}).update(meta[field])
        status = pod.setdefault("status", {})
        status.pop("nominatedNodeName", None)
        others = [c for c in status.get("conditions") or () if c["type"] != "PodScheduled"]
        condition = {"type": "PodScheduled", "status": "True", "lastTransitionTime": format_time(utcnow())}
        status["conditions"] = [
            *others,
            {**condition, "observedGeneration": pod["metadata"].get("generation", 1)},
        ]

    action = context.action()
    action.target = target
    await context.services.registry.update_internally(action, bound)
    return success(context, code=201)


def _node_of(binding: JsonObject) -> str:
    node = binding.get("target") or {}
    if not node.get("name"):
        raise BadRequest("binding: target.name is required")
    if node.get("kind", "Node") != "Node":
        raise BadRequest("binding: target.kind must be Node")
    return str(node["name"])


def _unbindable(target: RequestTarget, why: str) -> Conflict:
    return Conflict(
        f'Operation cannot be fulfilled on pods/binding "{target.name}": {why}',
        kind="pods/binding",
        name=target.name,
    )


# --- service accounts


async def request_token(context: RequestContext) -> Response:
    """Make a token for an account (authentication.k8s.io/v1 TokenRequest)."""
    parts = context.services
    target = context.target
    if parts.tokens is None:
        raise NotFound("the server issues no ServiceAccount tokens")
    wanted = await context.offload.run(
        check_body, context, context.tree(), "authentication.k8s.io/v1", "TokenRequest"
    )
    wanted = await context.review(wanted, ("authentication.k8s.io/v1", "TokenRequest"))
    spec = wanted.get("spec") or {}
    bound = spec.get("boundObjectRef") or {}
    await check_token(parts.registry.storage, context.request.user, namespace=target.namespace, spec=spec)
    account = (await parts.registry.stored(target)).tree()["metadata"]
    seconds = _lifetime(spec.get("expirationSeconds") or DEFAULT_TOKEN_SECONDS)
    audiences = spec.get("audiences") or list(parts.tokens.config.audiences)
    token = parts.tokens.issue(
        target.namespace,
        {"name": account["name"], "uid": account["uid"]},
        seconds=seconds,
        audiences=audiences,
        bound=await _bound(context, bound),
    )
    expires = format_time(parts.tokens.expiry(seconds))
    wanted["metadata"] = {
        "name": target.name,
        "namespace": target.namespace,
        "creationTimestamp": format_time(utcnow()),
    }
    wanted["spec"] = {**spec, "audiences": audiences, "expirationSeconds": seconds}
    wanted["status"] = {"token": token, "expirationTimestamp": expires}
    return Response(code=201, body=msgspec.json.encode(wanted))


def _lifetime(seconds: int) -> int:
    """Return a token's life; raises Invalid for too short or too long ones."""
    rules = {
        "may not specify a duration less than 10 minutes": seconds < MIN_TOKEN_SECONDS,
        "may not specify a duration larger than 2^32 seconds": seconds > MAX_TOKEN_SECONDS,
    }
    causes = [
        Cause("FieldValueInvalid", f"Invalid value: {seconds}: {why}", "spec.expirationSeconds")
        for why, broken in rules.items()
        if broken
    ]
    if causes:
        raise errors.invalid("TokenRequest", "authentication.k8s.io", "", causes)
    return seconds


async def _bound(context: RequestContext, reference: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the claim for a bound object; raises NotFound or Conflict."""
    if not reference:
        return {}
    kind = reference.get("kind", "")
    name = reference.get("name", "")
    row = context.services.scheme.by_kind(reference.get("apiVersion", "v1"), kind)
    claim = kind.lower()
    if row is None or row is not BOUND_OBJECTS.get(claim):
        raise BadRequest(f"cannot bind token for serviceaccount to object type {kind}")
    namespace = context.target.namespace if row.namespaced else ""
    found = (await context.services.registry.stored(RequestTarget(row, namespace, name))).tree()
    uid = found["metadata"]["uid"]
    if reference.get("uid") and reference["uid"] != uid:
        raise errors.conflict(
            row, name, f"the UID in the bound object reference ({reference['uid']}) does not match"
        )
    if claim != "pod":
        return {claim: {"name": name, "uid": uid}}
    if (account := found["spec"].get("serviceAccountName")) != context.target.name:
        raise BadRequest(
            f"cannot bind token for serviceaccount {context.target.name!r} to pod running with different "
            f"serviceaccount name {account!r}"
        )
    claims = {"pod": {"name": name, "uid": uid}}
    if node_name := found["spec"].get("nodeName"):
        node = await context.services.registry.storage.find(BOUND_OBJECTS["node"], Key("", node_name))
        claims["node"] = {"name": node_name} | ({"uid": node["metadata"]["uid"]} if node else {})
    return claims


# --- boards


async def get_history(context: RequestContext) -> Response:
    """Return a board's figures of the last day."""
    target = context.target
    source = context.services.histories.get(target.row)
    body = source(target.name) if source else None
    if body is None:
        raise errors.not_found(target.row, target.name)
    return Response(body=body)


STATUS_VERBS = verbs.subresource_verbs(STATUS)

SUBRESOURCES: Mapping[tuple[str, str], Mapping[str, VerbHandler]] = {
    ("*", "status"): STATUS_VERBS,
    ("*", "scale"): scale.VERBS,
    ("certificatesigningrequests.certificates.k8s.io", "status"): verbs.subresource_verbs(CSR_STATUS),
    ("certificatesigningrequests.certificates.k8s.io", "approval"): verbs.subresource_verbs(APPROVAL),
    ("boards.edgekube.io", "history"): {"get": get_history},
    ("pods", "binding"): {"create": bind},
    ("pods", "eviction"): {"create": eviction.evict},
    ("pods", "ephemeralcontainers"): verbs.subresource_verbs(EPHEMERAL_CONTAINERS),
    ("pods", "resize"): verbs.subresource_verbs(RESIZE),
    ("namespaces", "finalize"): {"update": verbs.subresource_verbs(FINALIZE)["update"]},
    ("serviceaccounts", "token"): {"create": request_token},
}


def subresource_of(target: RequestTarget) -> Mapping[str, VerbHandler] | None:
    """Return what serves a target's subresource; None if nothing does."""
    if target.subresource not in target.row.subresources:
        return None
    return SUBRESOURCES.get((target.row.group_resource, target.subresource)) or SUBRESOURCES.get(
        ("*", target.subresource)
    )
