"""Maps each subresource to its verb handlers.

The module also implements pod binding, ServiceAccount token requests and the subresource that returns a
node's recent hardware metrics.
"""

from collections.abc import Mapping

import msgspec

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.errors import BadRequest, Cause, Conflict, NotFound
from edgekube.api.helpers.annotations import APPARMOR_PREFIX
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
    """Handle `pods/<name>/binding` by assigning the pod to a node."""
    binding = await context.offload.run(check_body, context, context.tree(), "v1", "Binding")
    if binding.get("metadata", {}).get("name") != context.target.name:
        raise BadRequest("name in URL does not match name in Binding object")
    return await bind_pod(context, context.target, binding)


async def bind_pod(context: RequestContext, target: RequestTarget, binding: JsonObject) -> Response:
    """Assign a pod to a node by setting spec.nodeName and the PodScheduled condition.

    Args:
        target: The pod to assign.
        binding: The Binding object from the request.
    """
    binding = await context.review(
        binding, ("v1", "Binding"), target=msgspec.structs.replace(target, subresource="binding")
    )
    node = _node_of(binding)
    meta = binding.get("metadata") or {}
    # The annotations are copied to the pod, and Pod Security does not check them.
    if any(key.startswith(APPARMOR_PREFIX) for key in meta.get("annotations") or ()):
        raise BadRequest("binding: may not add AppArmor annotations")
    topology = await topology_labels(context.services.registry.storage, node)
    meta = {**meta, "labels": {**meta.get("labels", {}), **topology}}

    def bound(pod: JsonObject) -> None:
        name = target.name
        spec = pod["spec"]
        if meta.get("uid"):
            pod_uid = pod["metadata"]["uid"]
            if meta["uid"] != pod_uid:
                raise errors.precondition(target.resource, name, meta["uid"], pod_uid)
        if "deletionTimestamp" in pod["metadata"]:
            raise _binding_conflict(target, f"pod {name} is being deleted, cannot be assigned to a host")
        if spec.get("nodeName"):
            raise _binding_conflict(target, f'pod {name} is already assigned to node "{spec["nodeName"]}"')
        if spec.get("schedulingGates"):
            raise _binding_conflict(target, f"pod {name} has non-empty .spec.schedulingGates")
        spec["nodeName"] = node
        for field in ("annotations", "labels"):
            if meta.get(field):
                pod["metadata"].setdefault(field, {}).update(meta[field])
        status = pod.setdefault("status", {})
        status.pop("nominatedNodeName", None)
        others = [c for c in status.get("conditions") or () if c["type"] not in {"PodScheduled", CAUSE}]
        condition = {"type": "PodScheduled", "status": "True", "lastTransitionTime": format_time(utcnow())}
        status["conditions"] = [
            *others,
            {**condition, "observedGeneration": pod["metadata"].get("generation", 1)},
        ]

    write = context.action()
    write.target = target
    await context.services.registry.update_internally(write, bound)
    return success(context, code=201)


def _node_of(binding: JsonObject) -> str:
    node = binding.get("target") or {}
    if not node.get("name"):
        raise BadRequest("binding: target.name is required")
    if node.get("kind", "Node") != "Node":
        raise BadRequest("binding: target.kind must be Node")
    return str(node["name"])


def _binding_conflict(target: RequestTarget, reason: str) -> Conflict:
    return Conflict(
        f'Operation cannot be fulfilled on pods/binding "{target.name}": {reason}',
        kind="pods/binding",
        name=target.name,
    )


# --- service accounts


async def request_token(context: RequestContext) -> Response:
    """Issue a token for a ServiceAccount (TokenRequest in authentication.k8s.io/v1)."""
    services = context.services
    target = context.target
    if services.tokens is None:
        raise NotFound("this server does not issue ServiceAccount tokens")
    token_request = await context.offload.run(
        check_body, context, context.tree(), "authentication.k8s.io/v1", "TokenRequest"
    )
    if (name := token_request.get("metadata", {}).get("name", target.name)) != target.name:
        raise errors.wrong_name(name, target.name)
    token_request = await context.review(token_request, ("authentication.k8s.io/v1", "TokenRequest"))
    spec = token_request.get("spec") or {}
    bound = spec.get("boundObjectRef") or {}
    await check_token(services.registry.storage, context.request.user, namespace=target.namespace, spec=spec)
    account = (await services.registry.stored(target)).tree()["metadata"]
    seconds = _lifetime(spec.get("expirationSeconds", DEFAULT_TOKEN_SECONDS))
    audiences = spec.get("audiences") or list(services.tokens.config.audiences)
    token = services.tokens.issue(
        target.namespace,
        {"name": account["name"], "uid": account["uid"]},
        seconds=seconds,
        audiences=audiences,
        bound=await _bound_object_claims(context, bound),
    )
    expires = format_time(services.tokens.expiry(seconds))
    token_request["metadata"] = {
        "name": target.name,
        "namespace": target.namespace,
        "creationTimestamp": format_time(utcnow()),
    }
    token_request["spec"] = {**spec, "audiences": audiences, "expirationSeconds": seconds}
    token_request["status"] = {"token": token, "expirationTimestamp": expires}
    return Response(code=201, body=msgspec.json.encode(token_request))


def _lifetime(seconds: int) -> int:
    """Validate the requested lifetime of a ServiceAccount token, and return it unchanged.

    Raises:
        Invalid: The lifetime is too short or too long.
    """
    rules = {
        "may not specify a duration less than 10 minutes": seconds < MIN_TOKEN_SECONDS,
        "may not specify a duration larger than 2^32 seconds": seconds > MAX_TOKEN_SECONDS,
    }
    causes = [
        Cause("FieldValueInvalid", f"Invalid value: {seconds}: {reason}", "spec.expirationSeconds")
        for reason, broken in rules.items()
        if broken
    ]
    if causes:
        raise errors.invalid("TokenRequest", "authentication.k8s.io", "", causes)
    return seconds


async def _bound_object_claims(
    context: RequestContext, reference: Mapping[str, str]
) -> dict[str, dict[str, str]]:
    """Return the JWT claims that bind a ServiceAccount token to an object, such as a pod.

    Raises:
        NotFound: The object does not exist.
        Conflict: The object's UID differs from the UID in `reference`.
    """
    if not reference:
        return {}
    kind = reference.get("kind", "")
    name = reference.get("name", "")
    # Like Kubernetes, ignore the version and compare only the API group.
    group = reference.get("apiVersion", "").rpartition("/")[0]
    resource = None if group else context.services.scheme.by_kind("v1", kind)
    claim = kind.lower()
    if resource is None or resource is not BOUND_OBJECTS.get(claim):
        raise BadRequest(f"cannot bind token for serviceaccount to object type {kind}")
    namespace = context.target.namespace if resource.namespaced else ""
    obj = (await context.services.registry.stored(RequestTarget(resource, namespace, name))).tree()
    uid = obj["metadata"]["uid"]
    if reference.get("uid") and reference["uid"] != uid:
        raise errors.conflict(
            resource,
            name,
            (
                f"the UID in the bound object reference ({reference['uid']}) does not match the UID "
                "of the stored object"
            ),
        )
    if claim != "pod":
        return {claim: {"name": name, "uid": uid}}
    if (account := obj["spec"].get("serviceAccountName")) != context.target.name:
        raise BadRequest(
            f"cannot bind token for serviceaccount {context.target.name!r} to pod running with different "
            f"serviceaccount name {account!r}"
        )
    claims = {"pod": {"name": name, "uid": uid}}
    if node_name := obj["spec"].get("nodeName"):
        node = await context.services.registry.storage.find(BOUND_OBJECTS["node"], Key("", node_name))
        claims["node"] = {"name": node_name} | ({"uid": node["metadata"]["uid"]} if node else {})
    return claims


# --- boards


async def get_history(context: RequestContext) -> Response:
    """Return the last day of metrics for a Board object, which describes a node's hardware."""
    target = context.target
    source = context.services.histories.get(target.resource)
    body = source(target.name) if source else None
    if body is None:
        raise errors.not_found(target.resource, target.name)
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
    """Return the verb handlers for the subresource of a target, or None if it is not served."""
    if target.subresource not in target.resource.subresources:
        return None
    return SUBRESOURCES.get((target.resource.group_resource, target.subresource)) or SUBRESOURCES.get(
        ("*", target.subresource)
    )
