"""The changes that a user can make from the web page, such as restarting a workload.

The browser sends only the name of an action and its arguments, and this module builds the API request. If the
gateway forwarded the browser's own patches, a stolen session could change a pod template and so run any
program on a node. Each request is sent as the signed-in user, so RBAC, admission and the audit log apply.

Each action names the UID or version that the user saw. It fails if that object has been replaced since.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec

from edgekube.api.edge import board_annotations, staged_rollouts
from edgekube.api.errors import BadRequest, Conflict
from edgekube.api.helpers.rollouts import restart_spec
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.lib.formats.decoding import MalformedData, decode_json

MAX_REPLICAS = 1000
"""The largest number of pods that the page can request. It keeps a typing error from flooding the fleet."""

Name = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9.-]*\Z", max_length=253)]
Identifier = Annotated[str, msgspec.Meta(min_length=1, max_length=253)]
JsonObject = dict[str, Any]


@dataclass(frozen=True, slots=True)
class ApiRequest:
    """A request to the API server. The body of a PATCH is a JSON merge patch."""

    method: str
    path: str
    body: JsonObject | None = None


class _Action(
    msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True, tag_field="action", tag=str.lower
):
    name: Name


class Restart(_Action, frozen=True):
    """Replace the pods of a workload, like `kubectl rollout restart`."""

    uid: Identifier
    namespace: Name
    kind: Literal["Deployment", "StatefulSet", "DaemonSet"]


class Scale(_Action, frozen=True):
    """Set the number of a workload's pods, like `kubectl scale`."""

    uid: Identifier
    namespace: Name
    kind: Literal["Deployment", "StatefulSet"]
    replicas: Annotated[int, msgspec.Meta(ge=0, le=MAX_REPLICAS)]


class Cordon(_Action, frozen=True):
    """Stop or resume the scheduling of pods to a node."""

    uid: Identifier
    unschedulable: bool


class Evict(_Action, frozen=True):
    """Evict one pod if its disruption budget allows it. The page drains a node with this action."""

    uid: Identifier
    namespace: Name


class Reboot(_Action, frozen=True):
    """Reboot a node, unless it has already rebooted since it had this boot ID."""

    uid: Identifier
    boot_id: Identifier


class Decide(_Action, frozen=True):
    """Approve or deny a board's join request."""

    resource_version: Identifier
    decision: Literal["Approved", "Denied"]
    replaces: Name | None = None
    """The offline node that the board takes over, or None to use the name that the request shows."""


class Rollout(_Action, frozen=True):
    """Pause, resume or abort the staged rollout of one revision."""

    uid: Identifier
    namespace: Name
    revision: Identifier
    command: Literal["pause", "resume", "abort"]


Action = Restart | Scale | Cordon | Evict | Reboot | Decide | Rollout
Send = Callable[[ApiRequest], Awaitable[JsonObject]]


async def run_action(body: bytes, send: Send, *, now: float) -> None:
    """Run the action that a browser has requested.

    Args:
        body: The action in JSON.
        send: Sends a request as the signed-in user, and returns the object in the response.
        now: The current time in Unix seconds.

    Raises:
        StatusError: The action is invalid, or the API server refused it.
    """
    try:
        action: Action = decode_json(body, Action)  # type: ignore[call-overload]  # a union is a valid shape
    except MalformedData as error:
        raise BadRequest(f"the dashboard cannot run this action: {error}") from error
    if isinstance(action, Rollout):
        rollout = await send(ApiRequest("GET", STAGED_ROLLOUTS.path(action.namespace, action.name)))
        await send(plan_rollout_command(action, msgspec.convert(rollout, StagedRollout)))
        return
    if not isinstance(action, Decide):
        await send(plan_request(action, now=now))
        return
    request = await send(ApiRequest("GET", CERTIFICATE_SIGNING_REQUESTS.path("", action.name)))
    node = await send(ApiRequest("GET", NODES.path("", action.replaces))) if action.replaces else None
    await send(plan_decision(action, request, replaced_node=node))


def plan_request(action: Restart | Scale | Cordon | Evict | Reboot, *, now: float) -> ApiRequest:
    """Return the API request for an action on a workload, a pod or a node."""
    metadata: JsonObject = {"uid": action.uid}
    if isinstance(action, Evict):
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"namespace": action.namespace, "name": action.name},
            "deleteOptions": {"preconditions": metadata},
        }
        return ApiRequest("POST", PODS.path(action.namespace, action.name, "eviction"), eviction)
    if isinstance(action, Reboot):
        metadata["annotations"] = board_annotations.reboot_request(action.boot_id, now=now)
        return ApiRequest("PATCH", NODES.path("", action.name), {"metadata": metadata})
    spec: JsonObject
    if isinstance(action, Cordon):
        path = NODES.path("", action.name)
        spec = {"unschedulable": action.unschedulable or None}
    else:
        path = f"/apis/apps/v1/namespaces/{action.namespace}/{action.kind.lower()}s/{action.name}"
        if isinstance(action, Scale):
            path += "/scale"
            spec = {"replicas": action.replicas}
        else:
            spec = restart_spec(now)
    return ApiRequest("PATCH", path, {"metadata": metadata, "spec": spec})


def plan_rollout_command(action: Rollout, rollout: StagedRollout) -> ApiRequest:
    """Return the API request that pauses, resumes or aborts a staged rollout.

    Raises:
        Conflict: The rollout of another revision has begun, or the rollout to abort has completed.
    """
    if rollout.status.revision != action.revision:
        raise Conflict("the workload has a newer pod template than the page showed")
    if action.command == "abort" and rollout.status.phase == "Complete":
        raise Conflict("the rollout has already completed. Use `kubectl rollout undo` to go back")
    patch = {
        "pause": staged_rollouts.pause_patch(),
        "resume": staged_rollouts.resume_patch(rollout),
        "abort": staged_rollouts.abort_patch(rollout),
    }[action.command]
    path = STAGED_ROLLOUTS.path(action.namespace, action.name)
    return ApiRequest("PATCH", path, {"metadata": {"uid": action.uid}, **patch})


def plan_decision(action: Decide, request: JsonObject, *, replaced_node: JsonObject | None) -> ApiRequest:
    """Return the API request that records the decision about a join request.

    Args:
        action: The user's decision.
        request: The current CertificateSigningRequest.
        replaced_node: The current Node that the board takes over, or None.

    Raises:
        BadRequest: The request is not a join request.
        Conflict: The node to replace is online.
    """
    spec = request["spec"]
    if (spec["signerName"], spec.get("username")) != (board_annotations.SIGNER, board_annotations.JOIN_USER):
        raise BadRequest("the dashboard can approve and deny only the join requests of boards")
    annotations = dict(request["metadata"].get("annotations") or {})
    # An interrupted `edgekube node approve --replace` leaves these behind, and the page does not show them.
    annotations.pop(board_annotations.CHOSEN_NAME_ANNOTATION, None)
    annotations.pop(board_annotations.REPLACES_ANNOTATION, None)
    if replaced_node is not None:
        node = replaced_node["metadata"]
        conditions = replaced_node.get("status", {}).get("conditions") or ()
        if any((each["type"], each["status"]) == ("Ready", "True") for each in conditions):
            raise Conflict(f"the node {node['name']} is online, so the dashboard does not replace it")
        key = node.get("annotations", {}).get(board_annotations.KEY_ANNOTATION, "")
        annotations[board_annotations.CHOSEN_NAME_ANNOTATION] = node["name"]
        annotations[board_annotations.REPLACES_ANNOTATION] = key
    condition = {
        "type": action.decision,
        "status": "True",
        "reason": f"Dashboard{action.decision}",
        "message": "Decided on the dashboard.",
    }
    metadata = request["metadata"] | {"resourceVersion": action.resource_version, "annotations": annotations}
    body = request | {"metadata": metadata, "status": {"conditions": [condition]}}
    return ApiRequest("PUT", CERTIFICATE_SIGNING_REQUESTS.path("", action.name, "approval"), body)
