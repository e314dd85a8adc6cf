"""Builds the audit events (audit.k8s.io/v1 Event) for requests and their responses.

Kubernetes logs the contents of Secrets and tokens if the policy selects their bodies. edgekube never does,
because audit logs are usually copied to systems that more people can read.
"""

import ipaddress
import re
import uuid
from contextlib import suppress
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, urlencode

import msgspec

from edgekube.api.errors import StatusError, Unauthorized
from edgekube.apiserver.audit.log_backend import LogBackend
from edgekube.apiserver.audit.policy import Policy, Rule
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.codec import decode
from edgekube.apiserver.base.negotiation import YAML
from edgekube.apiserver.base.offload import LARGE_JSON_BYTES, is_large
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.base.routes import TOKEN_ID_ANNOTATION
from edgekube.apiserver.base.user import ANONYMOUS, UNKNOWN_USER
from edgekube.lib.clock import format_micro_time, utcnow
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject

BODIES_OF_LEVEL = {"Request": ("request",), "RequestResponse": ("request", "response")}
AUDIT_ID = re.compile(r"[ -~]{1,64}")
"""The audit IDs that a client may supply. The format is restricted because the ID is returned in a header."""
MAX_TEXT_LENGTH = 1024
"""The maximum length of a user agent, as in Kubernetes.

It also limits names and error messages, and all strings in the events of unauthenticated requests.
"""
MAX_URI_LENGTH = 16 * 1024
"""The maximum length of a logged URL. It is higher because the URL of an exec request holds the command."""
MAX_ANNOTATION_LENGTH = 10 * 1024
"""The maximum length of an annotation, which can quote the request.

Without a limit, a few requests could fill the queue of the log, and the next event would be dropped.
"""
MAX_FORWARDED_ADDRESSES = 8
"""The number of addresses that are logged from the end of an X-Forwarded-For header."""
IN_PROCESS_ADDRESS = "127.0.0.1"
"""The source of requests from the server's own components, like kube-apiserver's loopback client."""
IN_PROCESS_AGENT = "edgekube-server"

CONFIDENTIAL_RESOURCES = frozenset({"secrets", "tokenreviews"})
CONFIDENTIAL_SUBRESOURCES = frozenset({"token"})
CREDENTIAL_PARAMETER = re.compile("token|passw|secret|key", re.IGNORECASE)
"""Matches the names of query parameters in which applications behind the proxy may receive credentials."""
REDACTED = "REDACTED"


class AuditContext:
    """Writes the audit events of one request, one for each stage."""

    def __init__(self, sink: LogBackend, rule: Rule, request: Request, access: AccessRequest) -> None:
        self._sink = sink
        self._rule = rule
        self._request = request
        self._is_confidential = is_confidential(access)
        self._event = _base_event(rule, request, access)
        # As in Kubernetes, a failed authentication has only the stage ResponseStarted, and RequestReceived
        # does not name the impersonated user.
        if request.user != UNKNOWN_USER:
            self.stage("RequestReceived")
        if request.impersonator is not None:
            self._event["impersonatedUser"] = _truncate_strings(request.user.tree())

    @property
    def id(self) -> str:
        """The audit ID, which the client receives in the Audit-ID header."""
        return str(self._event["auditID"])

    def stage(self, name: str, response: Response | None = None) -> None:
        """Write the audit event for a stage, such as ResponseComplete, unless the policy omits it."""
        if name in self._rule.omitted:
            return
        request = self._request
        event = {**self._event, "stage": name, "stageTimestamp": format_micro_time(utcnow())}
        if "objectRef" in event:
            event["objectRef"] = _truncate_strings(request.audit_reference) | event["objectRef"]
        if request.audit_annotations:
            event["annotations"] = {
                key: _shorten(value, MAX_ANNOTATION_LENGTH)
                for key, value in request.audit_annotations.items()
            }
        is_anonymous = (request.impersonator or request.user).name in {UNKNOWN_USER.name, ANONYMOUS.name}
        if response is not None:
            event["responseStatus"] = _truncate_strings(self._status(response))
            if not (is_anonymous or self._is_confidential):
                event.update(_objects(self._rule, request, response))
        line = msgspec.json.encode(_truncate_strings(event) if is_anonymous else event)
        if not is_anonymous or TOKEN_ID_ANNOTATION in request.audit_annotations:
            self._sink.put(line)
        elif response is not None and response.code == Unauthorized.code:
            self._sink.put_failed_authentication(line, request.peer)
        else:
            self._sink.put_anonymous(line)

    def _status(self, response: Response) -> JsonObject:
        status: JsonObject = {"metadata": {}}
        if response.code >= 400 and isinstance(tree := _decode(response.body, response.content_type), dict):
            names = ["status", "reason"]
            if not (self._is_confidential and self._request.body and may_quote_body(response.code)):
                names += ("message", "details")
            status |= {name: tree[name] for name in names if name in tree}
            if _is_large_error(response):
                status = {"metadata": {}} | {
                    name: value for name, value in status.items() if isinstance(value, str)
                }
        return status | {"code": response.code}


class Auditor:
    """Starts auditing the requests that the audit policy selects."""

    def __init__(self, policy: Policy, sink: LogBackend) -> None:
        self._policy = policy
        self.sink = sink

    def begin(self, request: Request, access: AccessRequest) -> AuditContext | None:
        """Start auditing a request. Return None if the audit policy excludes it (level `None`).

        The policy applies to the authenticated user, so impersonation cannot hide a request.
        """
        rule = self._policy.of(request.impersonator or request.user, access)
        return None if rule.level == "None" else AuditContext(self.sink, rule, request, access)


def _base_event(rule: Rule, request: Request, access: AccessRequest) -> JsonObject:
    target = request.target or f"{quote(request.path, safe='/:')}?{urlencode(request.query)}".rstrip("?")
    client_id = request.headers.get("audit-id", "")
    event: JsonObject = {
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": rule.level,
        "auditID": client_id if AUDIT_ID.fullmatch(client_id) else str(uuid.uuid4()),
        "requestURI": redact_query(_shorten(target, MAX_URI_LENGTH)),
        "verb": access.verb,
        "user": (request.impersonator or request.user).tree(),
        "sourceIPs": _source_addresses(request),
        "requestReceivedTimestamp": format_micro_time(utcnow()),
    }
    if agent := IN_PROCESS_AGENT if request.is_in_process else request.headers.get("user-agent", ""):
        event["userAgent"] = agent[:MAX_TEXT_LENGTH]
    if (address := parse_path(request.path)) is not None:
        is_namespace = (access.group, access.plural) == ("", "namespaces")
        reference = {
            "resource": access.plural,
            "namespace": address.name if is_namespace else access.namespace,
            "name": access.name,
            "apiGroup": access.group,
            "apiVersion": address.version,
            "subresource": access.subresource,
        }
        event["objectRef"] = {name: value[:MAX_TEXT_LENGTH] for name, value in reference.items() if value}
    return event


def _source_addresses(request: Request) -> list[str]:
    """Return the addresses in X-Forwarded-For and X-Real-Ip, followed by the address of the connection.

    This follows SourceIPs in k8s.io/apimachinery/pkg/util/net. A client can forge all but the last address.
    """
    header = request.headers.get("x-forwarded-for", "").replace("\n", ",")
    forwarded = header.rsplit(",", MAX_FORWARDED_ADDRESSES)[-MAX_FORWARDED_ADDRESSES:]
    addresses = list(filter(None, map(_parse_address, forwarded)))
    if (real := _parse_address(request.headers.get("x-real-ip", ""))) and real not in addresses:
        addresses.append(real)
    peer = request.peer or IN_PROCESS_ADDRESS
    return addresses if addresses[-1:] == [peer] else [*addresses, peer]


def _parse_address(text: str) -> str:
    """Return an IP address in its canonical form, or "" if it is invalid or has an IPv6 zone."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(text.strip())) if text and "%" not in text else ""
    return ""


def _objects(rule: Rule, request: Request, response: Response) -> JsonObject:
    """Return the `requestObject` and `responseObject` fields that the rule's level includes."""
    found: JsonObject = {}
    for name in BODIES_OF_LEVEL.get(rule.level, ()):
        if name == "request":
            # A client without any permission must not make the server decode and log megabytes per request.
            is_successful_write = response.code < 400 and request.method not in {"GET", "HEAD"}
            if len(request.body) > LARGE_JSON_BYTES and not is_successful_write:
                continue
            tree = _decode(request.body, request.headers.get("content-type", ""))
        elif _is_large_error(response):
            continue
        else:
            tree = _decode(response.body, response.content_type)
        if isinstance(tree, dict) and rule.omit_managed_fields:
            _remove_managed_fields(tree)
        if tree:
            found[f"{name}Object"] = tree
    return found


def _is_large_error(response: Response) -> bool:
    """Return whether an error is too large to be logged with its details.

    A validation error can have 1,000 causes that quote the request. A few such events would fill the queue.
    """
    return response.code >= 400 and len(response.body) > LARGE_JSON_BYTES


def _decode(body: bytes, content_type: str) -> Any:
    """Decode a body. Return None if it is malformed, or if it is YAML or protobuf that is slow to decode."""
    if not body:
        return None
    with suppress(MalformedData):
        return decode_json(body)
    with suppress(StatusError, RecursionError):
        if not is_large(body, content_type):
            return decode(body, YAML if "yaml" in content_type else content_type)
    return None


def _remove_managed_fields(tree: JsonObject) -> None:
    items = tree.get("items")
    for item in (tree, *(items if isinstance(items, list) else ())):
        if isinstance(item, dict) and isinstance(item.get("metadata"), dict):
            item["metadata"].pop("managedFields", None)


def _shorten(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[:limit]}...TRUNCATED"


def _truncate_strings(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _truncate_strings(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_truncate_strings(item) for item in value]
    return value[:MAX_TEXT_LENGTH] if isinstance(value, str) else value


def is_confidential(access: AccessRequest) -> bool:
    """Return whether the body of a request or of its response may contain credentials.

    This includes all non-resource paths, such as the routes for joining and for snapshots.
    """
    return (
        not access.plural
        or access.plural in CONFIDENTIAL_RESOURCES
        or access.subresource in CONFIDENTIAL_SUBRESOURCES
    )


def may_quote_body(code: int) -> bool:
    """Return whether an error with this HTTP status code may quote the request body in its message."""
    return code not in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}


def redact_query(target: str) -> str:
    """Replace the values of the query parameters whose names suggest a credential."""
    path, mark, query = target.partition("?")
    return path + mark + "&".join(map(_redact_parameter, query.split("&")))


def _redact_parameter(parameter: str) -> str:
    name = parameter.partition("=")[0]
    return f"{name}={REDACTED}" if CREDENTIAL_PARAMETER.search(name) else parameter
