"""
Resources that are not stored: TokenReview, SubjectAccessReview and their like, Bindings, ComponentStatuses.

One may only be read: componentstatuses.

authentication.k8s.io/v1 SelfSubjectReview, TokenReview; authorization.k8s.io/v1
SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview; core v1 Binding.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.errors import BadRequest, RequestEntityTooLarge, StatusError
from edgekube.api.field_errors import FieldErrors
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import AnyResource, Resource, Scope
from edgekube.api.types import authentication_v1, authorization_v1, core_v1
from edgekube.api.types.rbac_v1 import PolicyRule
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import UNAUTHENTICATED, User
from edgekube.apiserver.endpoints import component_status
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler, check_body
from edgekube.apiserver.endpoints.subresources import bind_pod
from edgekube.apiserver.registry import errors
from edgekube.lib.json_types import JsonObject

Answer = Callable[[RequestContext, JsonObject], Awaitable[Response]]
SELF_REVIEW_BYTES = 8 << 10
"""Of the only bodies that somebody without any right has decoded."""


@dataclass(frozen=True, slots=True)
class ReviewResource:
    """A resource whose POST is answered at once: `answer` gets the body, checked against the row's kind."""

    row: AnyResource
    answer: Answer

    @property
    def verbs(self) -> Mapping[str, VerbHandler]:
        """The verb handlers."""
        return {"create": self._create}

    async def _create(self, context: RequestContext) -> Response:
        if self.row.kind.startswith("Self") and len(context.request.body) > SELF_REVIEW_BYTES:
            raise RequestEntityTooLarge(f"a {self.row.kind} may have {SELF_REVIEW_BYTES} bytes")
        tree = await context.offload.run(
            check_body, context, context.tree(), self.row.api_version, self.row.kind
        )
        return await self.answer(context, tree)


@dataclass(frozen=True, slots=True)
class ReadOnlyResource:
    """A resource that can only be read, with its verb handlers."""

    row: AnyResource
    verbs: Mapping[str, VerbHandler]


def _with_status(tree: JsonObject, status: JsonObject) -> Response:
    answer = {
        "kind": tree["kind"],
        "apiVersion": tree["apiVersion"],
        "metadata": {},
        **tree,
        "status": status,
    }
    return Response(code=201, body=msgspec.json.encode(answer))


async def self_subject_review(context: RequestContext, tree: JsonObject) -> Response:
    """SelfSubjectReview."""
    return _with_status(tree, {"userInfo": context.request.user.tree()})


async def token_review(context: RequestContext, tree: JsonObject) -> Response:
    """TokenReview."""
    spec = tree.get("spec") or {}
    token = spec.get("token", "")
    asked = spec.get("audiences") or ()
    tokens = context.services.tokens
    if asked and tokens and (user := await tokens.user_of(token, asked)) is not None:
        meant = tokens.audiences(token, asked)
        return _with_status(tree, {"authenticated": True, "user": user.tree(), "audiences": meant})
    known = list(tokens.config.audiences) if tokens else []
    meant = [audience for audience in known if not asked or audience in asked]
    if asked and not meant:
        return _with_status(tree, {"error": "the token is not valid for the audiences asked for", "user": {}})
    try:
        user = await context.services.authentication.user_of(Credentials(token=token))
    except StatusError:
        user = None
    if user is None or UNAUTHENTICATED in user.groups:
        return _with_status(tree, {"error": "the token is not valid", "user": {}})
    return _with_status(tree, {"authenticated": True, "user": user.tree(), "audiences": meant})


def _access(tree: JsonObject) -> AccessRequest:
    """Return the authorization attributes of an access review; raises Invalid."""
    spec = tree.get("spec") or {}
    found = FieldErrors()
    one = spec.get("resourceAttributes")
    other = spec.get("nonResourceAttributes")
    if one is not None and other is not None:
        found.invalid(
            "spec.nonResourceAttributes", other, "cannot be specified in combination with resourceAttributes"
        )
    elif one is None and other is None:
        why = "exactly one of nonResourceAttributes or resourceAttributes must be specified"
        found.invalid("spec.resourceAttributes", None, why)
    if not tree["kind"].startswith("Self") and not spec.get("user") and not spec.get("groups"):
        found.invalid("spec.user", spec.get("user", ""), "at least one of user or group must be specified")
    if found.causes:
        raise errors.invalid(tree["kind"], "authorization.k8s.io", "", found.causes)
    if (resource := one) is not None:
        return AccessRequest(
            verb=resource.get("verb", ""),
            group=resource.get("group", ""),
            plural=resource.get("resource", ""),
            subresource=resource.get("subresource", ""),
            namespace=resource.get("namespace", ""),
            name=resource.get("name", ""),
        )
    path = other or {}
    return AccessRequest(verb=path.get("verb", ""), path=path.get("path", ""))


def _judged(context: RequestContext, tree: JsonObject, user: User, access: AccessRequest) -> Response:
    authorization = context.services.authorization
    reason = authorization.reason(user, access)
    answer = {"allowed": authorization.allows(user, access)}
    return _with_status(tree, answer | ({"reason": reason} if reason else {}))


async def self_subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """SelfSubjectAccessReview."""
    return _judged(context, tree, context.request.user, _access(tree))


async def subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """SubjectAccessReview."""
    spec = tree.get("spec") or {}
    access = _access(tree)
    user = User(
        spec.get("user", ""), tuple(spec.get("groups") or ()), spec.get("uid", ""), spec.get("extra") or {}
    )
    return _judged(context, tree, user, access)


async def local_subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """LocalSubjectAccessReview: about the namespace it is posted to, and no other."""
    asked = ((tree.get("spec") or {}).get("resourceAttributes") or {}).get("namespace", "")
    if asked != context.target.namespace:
        raise BadRequest("spec.resourceAttributes.namespace: must match metadata.namespace")
    return await subject_access_review(context, tree)


async def self_subject_rules_review(context: RequestContext, tree: JsonObject) -> Response:
    """SelfSubjectRulesReview: what roles give, or everything."""
    user = context.request.user
    parts = context.services
    namespace = (tree.get("spec") or {}).get("namespace", "")
    if not namespace:
        raise BadRequest("no namespace on request")
    rules = parts.rbac.rules(user, namespace)
    if parts.authorization.allows(user, AccessRequest(verb="*", group="*", plural="*")):
        rules = [*ALL_RULES, *rules]
    status = {
        "resourceRules": [
            _listed(rule, "api_groups", "resources", "resource_names") for rule in rules if rule.resources
        ],
        "nonResourceRules": [_listed(rule, "non_resource_urls") for rule in rules if rule.non_resource_urls],
        "incomplete": False,
    }
    return _with_status(tree, status)


ALL_RULES = (
    PolicyRule(verbs=("*",), api_groups=("*",), resources=("*",)),
    PolicyRule(verbs=("*",), non_resource_urls=("*",)),
)
_NAMES = {
    "api_groups": "apiGroups",
    "resources": "resources",
    "resource_names": "resourceNames",
    "non_resource_urls": "nonResourceURLs",
}


def _listed(rule: PolicyRule, *fields: str) -> JsonObject:
    parts = {_NAMES[name]: list(getattr(rule, name)) for name in fields}
    return {"verbs": list(rule.verbs), **{name: values for name, values in parts.items() if values}}


async def create_binding(context: RequestContext, tree: JsonObject) -> Response:
    """Binding with the pod's name in its metadata."""
    name = (tree.get("metadata") or {}).get("name", "")
    if not name:
        raise BadRequest("name is required")
    return await bind_pod(context, RequestTarget(PODS, context.target.namespace, name), tree)


def _row(group: str, kind: str, struct: type[Any], scope: Scope = Scope.CLUSTER) -> AnyResource:
    return Resource(group, "v1", kind, f"{kind.lower()}s", struct, scope=scope, verbs=("create",))


NOT_STORED: Sequence[ReviewResource | ReadOnlyResource] = (
    ReadOnlyResource(
        component_status.COMPONENT_STATUSES, {"get": component_status.get, "list": component_status.list_}
    ),
    ReviewResource(_row("", "Binding", core_v1.Binding, Scope.NAMESPACED), create_binding),
    ReviewResource(
        _row("authentication.k8s.io", "SelfSubjectReview", authentication_v1.SelfSubjectReview),
        self_subject_review,
    ),
    ReviewResource(_row("authentication.k8s.io", "TokenReview", authentication_v1.TokenReview), token_review),
    ReviewResource(
        _row("authorization.k8s.io", "SelfSubjectAccessReview", authorization_v1.SelfSubjectAccessReview),
        self_subject_access_review,
    ),
    ReviewResource(
        _row("authorization.k8s.io", "SelfSubjectRulesReview", authorization_v1.SelfSubjectRulesReview),
        self_subject_rules_review,
    ),
    ReviewResource(
        _row("authorization.k8s.io", "SubjectAccessReview", authorization_v1.SubjectAccessReview),
        subject_access_review,
    ),
    ReviewResource(
        _row(
            "authorization.k8s.io",
            "LocalSubjectAccessReview",
            authorization_v1.LocalSubjectAccessReview,
            Scope.NAMESPACED,
        ),
        local_subject_access_review,
    ),
)


_BY_PATH = {(entry.row.group, entry.row.version, entry.row.plural): entry for entry in NOT_STORED}


def by_path(group: str, version: str, plural: str) -> ReviewResource | ReadOnlyResource | None:
    """Return the row served at that path."""
    return _BY_PATH.get((group, version, plural))
