"""Builds the audit events (audit.k8s.io/v1 Event) for requests and their responses."""

import re
import uuid
from typing import Any

import msgspec

from edgekube.apiserver.audit.log_backend import LogBackend
from edgekube.apiserver.audit.policy import Policy, Rule
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import ANONYMOUS
from edgekube.lib.clock import format_micro_time, utcnow
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject

BODIES_OF_LEVEL = {"Request": ("request",), "RequestResponse": ("request", "response")}
AUDIT_ID = re.compile(r"[ -~]{1,64}")
"""The audit IDs that a client may supply. The format is restricted because the ID is returned in a header."""
MAX_TEXT_LENGTH = 1024
"""The maximum length of a user agent, as in Kubernetes.

It also limits the strings in the events of unauthenticated requests.
"""


class AuditContext:
    """Writes the audit events of one request, one for each stage."""

    def __init__(self, sink: LogBackend, rule: Rule, request: Request, access: AccessRequest) -> None:
        self._sink = sink
        self._rule = rule
        self._request = request
        self._event = _base_event(rule, request, access)
        self.stage("RequestReceived")

    @property
    def id(self) -> str:
        """The audit ID, which the client receives in the Audit-ID header."""
        return str(self._event["auditID"])

    def stage(self, name: str, response: Response | None = None) -> None:
        """Write the audit event for a stage, such as ResponseComplete, unless the policy omits it."""
        if name in self._rule.omitted:
            return
        event = {**self._event, "stage": name, "stageTimestamp": format_micro_time(utcnow())}
        if response is not None:
            event.update(_response_fields(self._rule, self._request, response))
        if self._request.audit_annotations:
            event["annotations"] = self._request.audit_annotations
        if self._request.user.name in {"", ANONYMOUS.name}:
            event.pop("requestObject", None)
            self._sink.put_anonymous(msgspec.json.encode(_truncate_strings(event)))
        else:
            self._sink.put(msgspec.json.encode(event))


class Auditor:
    """Starts auditing the requests that the audit policy selects."""

    def __init__(self, policy: Policy, sink: LogBackend) -> None:
        self._policy = policy
        self.sink = sink

    def begin(self, request: Request, access: AccessRequest) -> AuditContext | None:
        """Start auditing a request. Return None if the audit policy excludes it (level `None`)."""
        rule = self._policy.of(request.user, access)
        return None if rule.level == "None" else AuditContext(self.sink, rule, request, access)


def _base_event(rule: Rule, request: Request, access: AccessRequest) -> JsonObject:
    query = "&".join(f"{name}={value}" for name, value in request.query.items())
    client_id = request.headers.get("audit-id", "")
    event: JsonObject = {
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": rule.level,
        "auditID": client_id if AUDIT_ID.fullmatch(client_id) else str(uuid.uuid4()),
        "requestURI": f"{request.path}?{query}" if query else request.path,
        "verb": access.verb,
        "user": request.user.tree(),
        "userAgent": request.headers.get("user-agent", "")[:MAX_TEXT_LENGTH],
        "requestReceivedTimestamp": format_micro_time(utcnow()),
    }
    if access.plural:
        version = request.path.split("/")[3 if access.group else 2]
        reference = {
            "resource": access.plural,
            "namespace": access.namespace,
            "name": access.name,
            "apiGroup": access.group,
            "apiVersion": version,
            "subresource": access.subresource,
        }
        event["objectRef"] = {name: value for name, value in reference.items() if value}
    return event


def _response_fields(rule: Rule, request: Request, response: Response) -> JsonObject:
    found: JsonObject = {"responseStatus": {"metadata": {}, "code": response.code}}
    if response.code >= 400 and (tree := _decode_object(response.body)):
        found["responseStatus"] |= {
            name: tree[name] for name in ("status", "message", "reason") if name in tree
        }
    bodies = {"request": request.body, "response": response.body if response.events is None else b""}
    for name in BODIES_OF_LEVEL.get(rule.level, ()):
        if tree := _decode_object(bodies[name]):
            if rule.omit_managed_fields:
                _remove_managed_fields(tree)
            found[f"{name}Object"] = tree
    return found


def _decode_object(body: bytes) -> JsonObject:
    """Decode a body as a JSON object. Return an empty dict if it is anything else."""
    try:
        tree = decode_json(body) if body else None
    except MalformedData:
        return {}
    return tree if isinstance(tree, dict) else {}


def _remove_managed_fields(tree: JsonObject) -> None:
    items = tree.get("items")
    for item in (tree, *(items if isinstance(items, list) else ())):
        if isinstance(item, dict) and isinstance(item.get("metadata"), dict):
            item["metadata"].pop("managedFields", None)


def _truncate_strings(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _truncate_strings(item) for name, item in value.items()}
    return value[:MAX_TEXT_LENGTH] if isinstance(value, str) else value
