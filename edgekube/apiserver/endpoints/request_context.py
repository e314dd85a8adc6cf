"""The context of a resolved request, and the services that verbs use."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import msgspec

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
from edgekube.apiserver.endpoints import write_options
from edgekube.apiserver.endpoints.list_watch import ListWatch
from edgekube.apiserver.endpoints.write_options import FIELD_MANAGER_LENGTH
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.versions import ServedVersion, VersionRegistry
from edgekube.apiserver.registry.write_request import WriteRequest, WriteResult
from edgekube.lib.json_types import JsonObject
from edgekube.lib.workers import WorkerThreads

WHOLE_OBJECT_SUBRESOURCES = frozenset({"", "status"})
"""Subresources that show the object itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiServices:
    """The API server's services: scheme, codec, registry, authorization."""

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
    """Health checks of ComponentStatuses; each returns what is wrong, "" when healthy."""
    summaries: Callable[[str], bytes | Awaitable[bytes | None] | None] = field(default=lambda _node: None)
    """Returns the newest summary of a node (kubelet summary API, JSON)."""
    histories: dict[AnyResource, Callable[[str], bytes | None]] = field(default_factory=dict)
    """Sources of the subresource `history`: JSON by an object's name, None for an unknown one."""


class RequestContext(msgspec.Struct):
    """An authorized request with its verb, target and media type."""

    services: ApiServices
    request: Request
    verb: str
    target: RequestTarget
    media: MediaType
    warnings: list[str] = msgspec.field(default_factory=list)
    view: ServedVersion | None = None
    """The served version, when it is not the storage version."""
    sent: JsonObject | None = None
    """The body, if it was decoded in a thread; as it is stored, once it was converted."""
    offload: Offload = msgspec.field(default_factory=Offload)

    @property
    def query(self) -> Mapping[str, str]:
        """The query parameters."""
        return self.request.query

    def _manager(self) -> str:
        """Return the field manager: `fieldManager`, or else the program's name in User-Agent."""
        agent = self.request.headers.get("user-agent", "").partition("/")[0]
        return self.query.get("fieldManager", "") or agent[:FIELD_MANAGER_LENGTH] or "unknown"

    def tree(self) -> JsonObject:
        """Decode the body; raises BadRequest or UnsupportedMediaType."""
        if self.sent is not None:
            return self.sent
        return decode(self.request.body, self.request.headers.get("content-type", ""))

    def action(self) -> WriteRequest:
        """Return the write that the request describes; raises Invalid for unknown options."""
        if self.query:
            write_options.check(self.verb, self.query)
        return WriteRequest(
            target=self.target,
            user=self.request.user,
            dry_run=bool(self.query.get("dryRun")),
            validation=self.query.get("fieldValidation", ""),
            manager=self._manager(),
            version=self.view.row.api_version
            if self.view and self.target.subresource in WHOLE_OBJECT_SUBRESOURCES
            else "",
            view=self.view if self.view and self.view.row.custom else None,
            offload=self.offload,
            warns=not self.request.ignores_warnings,
            warnings=self.warnings,
            audit_annotations=self.request.audit_annotations,
        )

    def authorize_creation(self) -> None:
        """Raise Forbidden unless the user may create the object that an update or apply has not found."""
        target = self.target
        row = self.view.row if self.view else target.row
        access = AccessRequest(
            verb="create", group=row.group, plural=row.plural, namespace=target.namespace, name=target.name
        )
        self.services.authorization.require(self.request.user, access)

    async def review(
        self,
        asked: JsonObject,
        kind: tuple[str, str],
        *,
        verb: str = "create",
        old: JsonObject | None = None,
        target: RequestTarget | None = None,
    ) -> JsonObject:
        """Run webhooks and policies for a subresource's request; return the body as they left it."""
        attributes = Attributes(
            verb=verb,
            target=target or self.target,
            obj=asked,
            old=old,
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
    """Return a body of `kind`, normalised by its schema; raises BadRequest or Invalid."""
    check_kind(tree, api_version, kind)
    validation = context.query.get("fieldValidation", "")
    found = context.services.codec.check(tree, api_version, kind, validation, context.warnings)
    if found.missing:
        group = api_version.rpartition("/")[0]
        raise errors.invalid(kind, group, context.target.name, found.missing)
    return found.tree


VerbHandler = Callable[[RequestContext], Awaitable[Response]]


def answer(outcome: WriteResult) -> Response:
    """Return the response to a write."""
    return Response(code=201 if outcome.created else 200, body=outcome.body)


def success(context: RequestContext, *, code: int = 200, uid: str = "") -> Response:
    """Return a `Status` with status Success."""
    target = context.target
    details = {"name": target.name, "group": target.row.group, "kind": target.row.plural, "uid": uid}
    status: JsonObject = {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"}
    if code == 200:
        status["details"] = {name: value for name, value in details.items() if value}
    else:
        status["code"] = code
    return Response(code=code, body=encode_status(status))
