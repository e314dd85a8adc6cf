"""Serves the resources that are not stored: reviews, Bindings, ComponentStatuses and Problems.

The reviews are SelfSubjectReview and TokenReview in authentication.k8s.io/v1, and the access and rules
reviews in authorization.k8s.io/v1. Reviews and Bindings can only be created. The other resources can only
be read.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.errors import BadRequest, RequestEntityTooLarge, StatusError
from edgekube.api.field_errors import FieldErrors
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.edgekube_v1 import PROBLEMS
from edgekube.api.resource import AnyResource, Resource, Scope
from edgekube.api.types import authentication_v1, authorization_v1, core_v1
from edgekube.api.types.rbac_v1 import PolicyRule
from edgekube.api.validation.cluster.reviews import access_review
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import UNAUTHENTICATED, User
from edgekube.apiserver.endpoints import component_status, problems
from edgekube.apiserver.endpoints.request_context import RequestContext, VerbHandler, check_body
from edgekube.apiserver.endpoints.subresources import bind_pod
from edgekube.apiserver.registry import errors
from edgekube.lib.json_types import JsonObject

Answer = Callable[[RequestContext, JsonObject], Awaitable[Response]]
SELF_REVIEW_BYTES = 8 << 10
"""The size limit for self reviews, the only bodies that are decoded for a user without permissions."""


@dataclass(frozen=True, slots=True)
class ReviewResource:
    """An API resource, such as TokenReview, that responds to POST without storing anything.

    The request body is checked against the schema of the kind. It is then passed to the function `answer`,
    which builds the response.
    """

    resource: AnyResource
    answer: Answer

    @property
    def verbs(self) -> Mapping[str, VerbHandler]:
        """The handlers by verb. Only `create` is supported."""
        return {"create": self._create}

    async def _create(self, context: RequestContext) -> Response:
        if self.resource.kind.startswith("Self"):
            # YAML aliases can expand a small body to megabytes, which the response would repeat.
            check_review_size(self.resource, len(msgspec.json.encode(context.tree())))
        tree = await context.offload.run(
            check_body, context, context.tree(), self.resource.api_version, self.resource.kind
        )
        return await self.answer(context, tree)


def check_review_size(resource: AnyResource, size: int) -> None:
    """Raise RequestEntityTooLarge if `resource` is a self review and `size` bytes exceed its limit."""
    if size <= SELF_REVIEW_BYTES or not resource.kind.startswith("Self"):
        return
    if by_path(resource.group, resource.version, resource.plural) is not None:
        raise RequestEntityTooLarge(
            f"the body is too large: a {resource.kind} is limited to {SELF_REVIEW_BYTES} bytes"
        )


@dataclass(frozen=True, slots=True)
class ReadOnlyResource:
    """A read-only resource and its verb handlers."""

    resource: AnyResource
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
    """Handle a SelfSubjectReview by returning the identity of the caller."""
    return _with_status(tree, {"userInfo": context.request.user.tree()})


async def token_review(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a TokenReview by authenticating the token for the requested audiences."""
    spec = tree.get("spec") or {}
    token = spec.get("token", "")
    if not token:
        raise BadRequest("token is required for TokenReview in authentication")
    requested = spec.get("audiences") or ()
    tokens = context.services.tokens
    if requested and tokens and (user := await tokens.user_of(token, requested)) is not None:
        audiences = tokens.audiences(token, requested)
        return _with_status(tree, {"authenticated": True, "user": user.tree(), "audiences": audiences})
    server_audiences = list(tokens.config.audiences) if tokens else []
    audiences = [audience for audience in server_audiences if not requested or audience in requested]
    if requested and not audiences:
        return _with_status(tree, {"error": "the token is not valid for the requested audiences", "user": {}})
    try:
        user = await context.services.authentication.user_of(Credentials(token=token))
    except StatusError:
        user = None
    if user is None or UNAUTHENTICATED in user.groups:
        return _with_status(tree, {"error": "the token is not valid", "user": {}})
    return _with_status(tree, {"authenticated": True, "user": user.tree(), "audiences": audiences})


def _access(tree: JsonObject) -> AccessRequest:
    """Return the authorization attributes of an access review. Raise Invalid for a bad spec."""
    spec = tree.get("spec") or {}
    field_errors = FieldErrors()
    access_review(tree, field_errors)
    if field_errors.causes:
        raise errors.invalid(tree["kind"], "authorization.k8s.io", "", field_errors.causes)
    if (resource := spec.get("resourceAttributes")) is not None:
        return AccessRequest(
            verb=resource.get("verb", ""),
            group=resource.get("group", ""),
            plural=resource.get("resource", ""),
            subresource=resource.get("subresource", ""),
            namespace=resource.get("namespace", ""),
            name=resource.get("name", ""),
        )
    path = spec["nonResourceAttributes"]
    return AccessRequest(verb=path.get("verb", ""), path=path.get("path", ""))


def _access_review_response(
    context: RequestContext, tree: JsonObject, user: User, access: AccessRequest
) -> Response:
    authorization = context.services.authorization
    reason = authorization.reason(user, access)
    answer = {"allowed": authorization.allows(user, access)}
    return _with_status(tree, answer | ({"reason": reason} if reason else {}))


async def self_subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a SelfSubjectAccessReview by checking a permission of the caller."""
    return _access_review_response(context, tree, context.request.user, _access(tree))


async def subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a SubjectAccessReview by checking a permission of the user in its spec."""
    spec = tree.get("spec") or {}
    access = _access(tree)
    user = User(
        spec.get("user", ""), tuple(spec.get("groups") or ()), spec.get("uid", ""), spec.get("extra") or {}
    )
    return _access_review_response(context, tree, user, access)


async def local_subject_access_review(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a LocalSubjectAccessReview, which may only refer to the namespace of the request."""
    namespace = ((tree.get("spec") or {}).get("resourceAttributes") or {}).get("namespace", "")
    if namespace != context.target.namespace:
        raise BadRequest("spec.resourceAttributes.namespace: must match metadata.namespace")
    return await subject_access_review(context, tree)


async def self_subject_rules_review(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a SelfSubjectRulesReview by listing the caller's RBAC rules in a namespace.

    Wildcard rules are added for a user who may do everything.
    """
    user = context.request.user
    services = context.services
    namespace = (tree.get("spec") or {}).get("namespace", "")
    if not namespace:
        raise BadRequest("no namespace on request")
    rules = services.rbac.rules(user, namespace)
    if services.authorization.allows(user, AccessRequest(verb="*", group="*", plural="*")):
        rules = [*ALL_RULES, *rules]
    status = {
        "resourceRules": [
            _rule_to_json(rule, "apiGroups", "resources", "resourceNames") for rule in rules if rule.resources
        ],
        "nonResourceRules": [
            _rule_to_json(rule, "nonResourceURLs") for rule in rules if rule.non_resource_urls
        ],
        "incomplete": False,
    }
    return _with_status(tree, status)


ALL_RULES = (
    PolicyRule(verbs=("*",), api_groups=("*",), resources=("*",)),
    PolicyRule(verbs=("*",), non_resource_urls=("*",)),
)


def _rule_to_json(rule: PolicyRule, *fields: str) -> JsonObject:
    parts = msgspec.to_builtins(rule)
    return {"verbs": list(rule.verbs), **{name: parts[name] for name in fields if parts.get(name)}}


async def create_binding(context: RequestContext, tree: JsonObject) -> Response:
    """Handle a Binding by assigning the pod named in its metadata to a node."""
    name = (tree.get("metadata") or {}).get("name", "")
    if not name:
        raise BadRequest("name is required")
    return await bind_pod(context, RequestTarget(PODS, context.target.namespace, name), tree)


def _review(group: str, struct: type[Any], *, answer: Answer, scope: Scope = Scope.CLUSTER) -> ReviewResource:
    kind = struct.__name__
    resource = Resource(group, "v1", kind, f"{kind.lower()}s", struct, scope=scope, verbs=("create",))
    return ReviewResource(resource, answer)


NOT_STORED: Sequence[ReviewResource | ReadOnlyResource] = (
    ReadOnlyResource(
        component_status.COMPONENT_STATUSES, {"get": component_status.get, "list": component_status.list_}
    ),
    ReadOnlyResource(PROBLEMS, {"get": problems.get, "list": problems.list_}),
    _review("", core_v1.Binding, answer=create_binding, scope=Scope.NAMESPACED),
    _review("authentication.k8s.io", authentication_v1.SelfSubjectReview, answer=self_subject_review),
    _review("authentication.k8s.io", authentication_v1.TokenReview, answer=token_review),
    _review(
        "authorization.k8s.io", authorization_v1.SelfSubjectAccessReview, answer=self_subject_access_review
    ),
    _review(
        "authorization.k8s.io", authorization_v1.SelfSubjectRulesReview, answer=self_subject_rules_review
    ),
    _review("authorization.k8s.io", authorization_v1.SubjectAccessReview, answer=subject_access_review),
    _review(
        "authorization.k8s.io",
        authorization_v1.LocalSubjectAccessReview,
        answer=local_subject_access_review,
        scope=Scope.NAMESPACED,
    ),
)


_BY_PATH = {
    (entry.resource.group, entry.resource.version, entry.resource.plural): entry for entry in NOT_STORED
}


def by_path(group: str, version: str, plural: str) -> ReviewResource | ReadOnlyResource | None:
    """Return the non-stored resource at a path, or None if there is none.

    Args:
        plural: The plural name of the resource, such as "subjectaccessreviews".
    """
    return _BY_PATH.get((group, version, plural))
