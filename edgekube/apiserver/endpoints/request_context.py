"""Defines the context of an authorized request and the dependencies of API verb handlers."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from edgekube.api.edge.problems import ProblemList
from edgekube.api.field_errors import FieldErrors
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.apiserver.authn.authenticator import AuthenticatorChain
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokens
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.codec import Codec, check_kind, decode, encode_status
from edgekube.apiserver.base.negotiation import MediaType
from edgekube.apiserver.base.offload import Offload
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.endpoints.list_watch import ListWatch
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.versions import ServedVersion, VersionRegistry
from edgekube.apiserver.registry.write_request import WriteRequest, WriteResult
from edgekube.lib.json_types import JsonObject
from edgekube.lib.workers import WorkerThreads

WHOLE_OBJECT_SUBRESOURCES = frozenset({"", "status"})
"""The subresources whose requests and responses contain the whole object. "" is the main resource."""
KINDS = {"create": "CreateOptions", "update": "UpdateOptions", "patch": "PatchOptions"}
FIELD_MANAGER_LENGTH = 128
DRY_RUN = "All"
FIELD_VALIDATIONS = ("", "Ignore", "Strict", "Warn")


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiServices:
    """The components that verb handlers use, such as the scheme, codec, registry and authorizers."""

    scheme: Scheme
    codec: Codec
    registry: Registry
    list_watch: ListWatch
    authentication: AuthenticatorChain
    authorization: AuthorizerChain
    rbac: RbacAuthorizer
    versions: VersionRegistry = field(default_factory=VersionRegistry)
    workers: WorkerThreads = field(default_factory=WorkerThreads)
    tokens: ServiceAccountTokens | None = None
    components: dict[str, Callable[[], Awaitable[str]]] = field(default_factory=dict)
    """The health checks for ComponentStatuses. Each returns a problem description, or "" if healthy."""
    problems: Callable[[], Awaitable[ProblemList]]
    """Returns the list of all problems."""
    summaries: Callable[[str], bytes | Awaitable[bytes | None] | None] = field(default=lambda _node: None)
    """Returns the latest statistics of a node, as JSON in the format of the kubelet summary API."""
    histories: dict[AnyResource, Callable[[str], bytes | None]] = field(default_factory=dict)
    """The sources of the `history` subresource.

    Each returns JSON for an object name, or None if it is unknown.
    """


class RequestContext(msgspec.Struct):
    """An authorized request with its verb, target and media type."""

    services: ApiServices
    request: Request
    verb: str
    target: RequestTarget
    media: MediaType
    warnings: list[str] = msgspec.field(default_factory=list)
    view: ServedVersion | None = None
    """The served version, or None if the request uses the storage version."""
    sent: JsonObject | None = None
    """The decoded body, if it was already decoded in a thread or converted to the storage version."""
    offload: Offload = msgspec.field(default_factory=Offload)

    @property
    def query(self) -> Mapping[str, str]:
        """The query parameters."""
        return self.request.query

    @property
    def built_in_view(self) -> ServedVersion | None:
        """The served version if the request is processed in the storage version, as for built-in kinds."""
        return None if self.target.resource.custom else self.view

    def _manager(self) -> str:
        """Return the `fieldManager` parameter, or else the program name from the User-Agent header."""
        agent = self.request.headers.get("user-agent", "").partition("/")[0]
        return self.query.get("fieldManager", "") or agent[:FIELD_MANAGER_LENGTH] or "unknown"

    def tree(self) -> JsonObject:
        """Decode the request body. Raise BadRequest or UnsupportedMediaType if that fails."""
        if self.sent is not None:
            return self.sent
        tree = decode(self.request.body, self.request.headers.get("content-type", ""))
        if isinstance(meta := tree.get("metadata"), dict):
            for field_name in ("name", "uid", "resourceVersion"):
                if isinstance(value := meta.get(field_name), str):
                    self.request.audit_reference[field_name] = value
        return tree

    def action(self) -> WriteRequest:
        """Build the `WriteRequest` for this request. Raise Invalid if its options are invalid."""
        if self.query:
            _check_write_options(self.verb, self.query)
        return WriteRequest(
            target=self.target,
            user=self.request.user,
            dry_run=bool(self.query.get("dryRun")),
            validation=self.query.get("fieldValidation", ""),
            manager=self._manager(),
            version=self.view.resource.api_version
            if self.view and self.target.subresource in WHOLE_OBJECT_SUBRESOURCES
            else "",
            view=self.view if self.view and self.view.resource.custom else None,
            requested=self.view.resource if self.view else None,
            offload=self.offload,
            warns=not self.request.ignores_warnings,
            warnings=self.warnings,
            audit_annotations=self.request.audit_annotations,
        )

    def authorize_creation(self) -> None:
        """Raise Forbidden unless the user may create the target of an update or apply request."""
        target = self.target
        resource = self.view.resource if self.view else target.resource
        access = AccessRequest(
            verb="create",
            group=resource.group,
            plural=resource.plural,
            namespace=target.namespace,
            name=target.name,
        )
        self.services.authorization.require(self.request.user, access)

    async def review(
        self,
        body: JsonObject,
        kind: tuple[str, str],
        *,
        verb: str = "create",
        old: JsonObject | None = None,
        target: RequestTarget | None = None,
    ) -> JsonObject:
        """Run webhooks and policies for a subresource request, and return the resulting body.

        Args:
            body: The object to review, such as a Scale or an Eviction.
            kind: The apiVersion and kind of `body`.
            old: The previous object, for an update.
            target: The target to report to admission, if it differs from that of the request.
        """
        attributes = Attributes(
            verb=verb,
            target=target or self.target,
            obj=body,
            old=old,
            requested=self.view.resource if self.view and target is None else None,
            user=self.request.user,
            dry_run=bool(self.query.get("dryRun")),
            kind=kind,
            warnings=self.warnings,
            audit_annotations=self.request.audit_annotations,
            offload=self.offload,
        )
        await self.services.registry.admission.review(attributes)
        return attributes.obj


def check_body(context: RequestContext, tree: JsonObject, api_version: str, kind: str) -> JsonObject:
    """Check a request body against the schema of a kind, and return it normalized.

    Args:
        tree: The decoded request body. A missing apiVersion or kind is set in place.
        api_version: The expected apiVersion, such as "apps/v1".
        kind: The expected kind.

    Raises:
        BadRequest: The body has another kind or does not match the schema.
        Invalid: A required field is missing.
    """
    check_kind(tree, api_version, kind)
    validation = context.query.get("fieldValidation", "")
    normalized = context.services.codec.check(tree, api_version, kind, validation, context.warnings)
    if normalized.missing:
        group = api_version.rpartition("/")[0]
        raise errors.invalid(kind, group, context.target.name, normalized.missing)
    return normalized.tree


VerbHandler = Callable[[RequestContext], Awaitable[Response]]


def answer(outcome: WriteResult) -> Response:
    """Return the response for a successful write, with status 201 if it created the object."""
    return Response(code=201 if outcome.created else 200, body=outcome.body)


def success(context: RequestContext, *, code: int = 200, uid: str = "") -> Response:
    """Return a `Status` response that reports success.

    Args:
        code: The HTTP status code. Only with 200 does the Status have `details`, which identify the requested
            object.
        uid: The UID of the requested object, which is included in `details`.
    """
    target = context.target
    details = {
        "name": target.name,
        "group": target.resource.group,
        "kind": target.resource.plural,
        "uid": uid,
    }
    status: JsonObject = {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"}
    if code == 200:
        status["details"] = {name: value for name, value in details.items() if value}
    else:
        status["code"] = code
    return Response(code=code, body=encode_status(status))


def _check_write_options(verb: str, query: Mapping[str, str]) -> None:
    """Raise Invalid if dryRun, fieldValidation or fieldManager has an unsupported value."""
    field_errors = FieldErrors()
    if (dry_run := query.get("dryRun", DRY_RUN)) != DRY_RUN:
        field_errors.unsupported("dryRun", [dry_run], (DRY_RUN,))
    if (validation := query.get("fieldValidation", "")) not in FIELD_VALIDATIONS:
        field_errors.unsupported("fieldValidation", validation, FIELD_VALIDATIONS)
    manager = query.get("fieldManager", "")
    if len(manager.encode(errors="replace")) > FIELD_MANAGER_LENGTH:
        field_errors.too_long("fieldManager", FIELD_MANAGER_LENGTH)
    if not manager.isprintable():
        position, character = next((at, one) for at, one in enumerate(manager) if not one.isprintable())
        detail = f"invalid character U+{ord(character):04X} (at position {position})"
        field_errors.invalid("fieldManager", manager.encode(errors="replace").decode(), detail)
    if field_errors.causes:
        raise errors.invalid(KINDS.get(verb, "DeleteOptions"), "meta.k8s.io", "", field_errors.causes)
