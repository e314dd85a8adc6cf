"""Defines the authorizer interface, the built-in permissions and the chain of authorizers.

The first authorizer in the chain that allows or denies a request decides. If no authorizer has an opinion,
the request is denied.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec

from edgekube.api.errors import Forbidden
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import AUTHENTICATED, MASTERS, User


class AccessRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The action to authorize (authorizer.Attributes in Kubernetes).

    It is a verb on a resource or, if `plural` is "", a verb on a non-resource path.
    """

    verb: str
    group: str = ""
    plural: str = ""
    subresource: str = ""
    namespace: str = ""
    name: str = ""
    path: str = ""
    fields: str = ""
    """The field selector of a list, watch or deletecollection request."""

    def selected(self, label: str) -> str:
        """Return the exact value that the field selector requires for a field, or "" if none."""
        for term in self.fields.split(","):
            name, equals, value = term.partition("=")
            if equals and name.strip() == label:
                return value.removeprefix("=").strip()
        return ""

    def __str__(self) -> str:
        if not self.plural:
            return f'{self.verb} path "{self.path}"'
        resource = f"{self.plural}/{self.subresource}" if self.subresource else self.plural
        where = f'in the namespace "{self.namespace}"' if self.namespace else "at the cluster scope"
        return f'{self.verb} resource "{resource}" in API group "{self.group}" {where}'


class Authorizer(Protocol):
    """A source of permissions, such as RBAC, the Node authorizer or a webhook."""

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True to allow the request, False to deny it, or None for no opinion."""
        ...


PUBLIC_PATHS = ("/healthz", "/livez", "/readyz", "/version")
DISCOVERY_PATHS = (*PUBLIC_PATHS, "/api", "/apis", "/openapi")
SELF_REVIEWS: Mapping[str, frozenset[str]] = {
    "authentication.k8s.io": frozenset({"selfsubjectreviews"}),
    "authorization.k8s.io": frozenset({"selfsubjectaccessreviews", "selfsubjectrulesreviews"}),
}


def _is_under(path: str, roots: Sequence[str]) -> bool:
    return any(path == root or path.startswith(f"{root}/") for root in roots)


def _is_public_path(_user: User, access: AccessRequest) -> bool:
    return access.verb == "get" and not access.plural and _is_under(access.path, PUBLIC_PATHS)


def _is_discovery(user: User, access: AccessRequest) -> bool:
    is_authenticated = AUTHENTICATED in user.groups
    return (
        is_authenticated
        and access.verb == "get"
        and not access.plural
        and _is_under(access.path, DISCOVERY_PATHS)
    )


def _is_self_review(user: User, access: AccessRequest) -> bool:
    is_authenticated = AUTHENTICATED in user.groups
    return (
        is_authenticated and access.verb == "create" and access.plural in SELF_REVIEWS.get(access.group, ())
    )


def _is_superuser(user: User, _access: AccessRequest) -> bool:
    return MASTERS in user.groups


BUILT_IN_RULES: tuple[Callable[[User, AccessRequest], bool], ...] = (
    _is_superuser,
    _is_public_path,
    _is_discovery,
    _is_self_review,
)


class BuiltInAuthorizer:
    """Grants the permissions that require no RBAC role.

    `trusted` holds the names of the control plane's own users, which may do everything.
    """

    def __init__(self, trusted: frozenset[str] = frozenset()) -> None:
        self._trusted = trusted

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True if a built-in rule allows the request, or None otherwise."""
        if user.name in self._trusted:
            return True
        for rule in BUILT_IN_RULES:
            if rule(user, access):
                return True
        return None


AUDIT_ANNOTATION_PREFIX = "authorization.k8s.io"


def decision_annotations(*, is_allowed: bool, reason: str) -> Mapping[str, str]:
    """Return the `authorization.k8s.io/*` annotations for the audit event of a request."""
    return {
        f"{AUDIT_ANNOTATION_PREFIX}/decision": "allow" if is_allowed else "forbid",
        f"{AUDIT_ANNOTATION_PREFIX}/reason": reason,
    }


class AuthorizerChain:
    """A list of authorizers in which the first one that allows or denies a request decides.

    If `annotates` is set, `authorize` records its decisions for the audit log. `on_denied` receives each
    request that is rejected, but no access review.
    """

    def __init__(
        self,
        authorizers: Sequence[Authorizer],
        *,
        annotates: bool = False,
        on_denied: Callable[[User, AccessRequest], None] = lambda _user, _access: None,
    ) -> None:
        self._on_denied = on_denied
        self._annotates = annotates
        self._authorizers = tuple(authorizers)
        self.attempts = {"allowed": 0, "denied": 0}
        """The number of calls to `require`, by result."""

    def allows(self, user: User, access: AccessRequest) -> bool:
        """Return True if the user has the permission."""
        for authorizer in self._authorizers:
            opinion = authorizer.allows(user, access)
            if opinion is not None:
                return opinion
        return False

    def reason(self, user: User, access: AccessRequest) -> str:
        """Return the reason for the decision, such as a RoleBinding, or "" if there is none."""
        for authorizer in self._authorizers:
            if authorizer.allows(user, access) is not None:
                get_reason = getattr(authorizer, "reason", None)
                return get_reason(user, access) if get_reason is not None else ""
        return ""

    def authorize(self, request: Request, access: AccessRequest) -> None:
        """Raise Forbidden unless the request's user has the permission, and annotate its audit event."""
        user = request.user
        if self._annotates:
            request.audit_annotations.update(
                decision_annotations(is_allowed=self.allows(user, access), reason=self.reason(user, access))
            )
        self.require(user, access)

    def require(self, user: User, access: AccessRequest) -> None:
        """Raise Forbidden unless the user has the permission."""
        if not self.allows(user, access):
            self.attempts["denied"] += 1
            self._on_denied(user, access)
            raise forbidden_error(user, access, reason=self.reason(user, access))
        self.attempts["allowed"] += 1


def forbidden_error(user: User, access: AccessRequest, *, reason: str = "") -> Forbidden:
    """Return the Forbidden error for a denied request, with the same message as Kubernetes.

    Args:
        reason: An optional explanation from the authorizer, which is appended to the message.
    """
    resource = f"{access.plural}.{access.group}" if access.group else access.plural
    subject = f'{resource} "{access.name}" is forbidden' if access.name else f"{resource} is forbidden"
    detail = f'User "{user.name}" cannot {access}' + (f": {reason}" if reason else "")
    return Forbidden(
        f"{subject if access.plural else 'forbidden'}: {detail}",
        group=access.group,
        kind=access.plural,
        name=access.name,
    )
