"""
Authorization: authorizers, the rights everybody has, and the chain that is asked.

A chain of authorizers; the first with an opinion wins, and nobody's opinion is a no.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec

from edgekube.api.errors import Forbidden
from edgekube.apiserver.base.user import AUTHENTICATED, MASTERS, User


class AccessRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Attributes of an authorization decision (authorizer.Attributes): a verb on a resource, or, when `plural` is "", on a path."""

    verb: str
    group: str = ""
    plural: str = ""
    subresource: str = ""
    namespace: str = ""
    name: str = ""
    path: str = ""
    fields: str = ""
    """The field selector of a list, watch or deletecollection."""

    def selected(self, label: str) -> str:
        """Return the one value that the field selector allows for a field; "" when it allows others."""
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
    """One source of permissions: RBAC, Node, a webhook."""

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True for allowed, False for denied, None for no opinion."""
        ...


PUBLIC_PATHS = ("/healthz", "/livez", "/readyz", "/version")
DISCOVERY_PATHS = (*PUBLIC_PATHS, "/api", "/apis", "/openapi")
SELF_REVIEWS: Mapping[str, frozenset[str]] = {
    "authentication.k8s.io": frozenset({"selfsubjectreviews"}),
    "authorization.k8s.io": frozenset({"selfsubjectaccessreviews", "selfsubjectrulesreviews"}),
}


def _under(path: str, roots: Sequence[str]) -> bool:
    return any(path == root or path.startswith(f"{root}/") for root in roots)


def _public(_user: User, access: AccessRequest) -> bool:
    return access.verb == "get" and not access.plural and _under(access.path, PUBLIC_PATHS)


def _discovery(user: User, access: AccessRequest) -> bool:
    known = AUTHENTICATED in user.groups
    return known and access.verb == "get" and not access.plural and _under(access.path, DISCOVERY_PATHS)


def _about_oneself(user: User, access: AccessRequest) -> bool:
    known = AUTHENTICATED in user.groups
    return known and access.verb == "create" and access.plural in SELF_REVIEWS.get(access.group, ())


def _master(user: User, _access: AccessRequest) -> bool:
    return MASTERS in user.groups


BUILT_IN_RULES: tuple[Callable[[User, AccessRequest], bool], ...] = (
    _master,
    _public,
    _discovery,
    _about_oneself,
)


class BuiltInAuthorizer:
    """Permissions that need no role, as a table; `trusted` are the control plane's own users."""

    def __init__(self, trusted: frozenset[str] = frozenset()) -> None:
        self._trusted = trusted

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True or None."""
        if user.name in self._trusted:
            return True
        for rule in BUILT_IN_RULES:
            if rule(user, access):
                return True
        return None


AUDIT_ANNOTATION_PREFIX = "authorization.k8s.io"


class AuthorizerChain:
    """The authorizers in order; the first with an opinion decides."""

    def __init__(self, authorizers: Sequence[Authorizer]) -> None:
        self._authorizers = tuple(authorizers)
        self.attempts = {"allowed": 0, "denied": 0}
        """What `require` was asked, by its answer."""

    def allows(self, user: User, access: AccessRequest) -> bool:
        """Whether the user has the permission."""
        for authorizer in self._authorizers:
            opinion = authorizer.allows(user, access)
            if opinion is not None:
                return opinion
        return False

    def reason(self, user: User, access: AccessRequest) -> str:
        """Return the reason for the decision, such as the RoleBinding; "" when no authorizer gives one."""
        for authorizer in self._authorizers:
            if authorizer.allows(user, access) is not None:
                tell = getattr(authorizer, "reason", None)
                return tell(user, access) if tell is not None else ""
        return ""

    def audit_annotations(self, user: User, access: AccessRequest) -> Mapping[str, str]:
        """Return the annotations of audit events (authorization.k8s.io/…)."""
        decision = "allow" if self.allows(user, access) else "forbid"
        return {
            f"{AUDIT_ANNOTATION_PREFIX}/decision": decision,
            f"{AUDIT_ANNOTATION_PREFIX}/reason": self.reason(user, access),
        }

    def require(self, user: User, access: AccessRequest) -> None:
        """Raise Forbidden unless the user has the permission."""
        if not self.allows(user, access):
            self.attempts["denied"] += 1
            raise forbidden_error(user, access, reason=self.reason(user, access))
        self.attempts["allowed"] += 1


def forbidden_error(user: User, access: AccessRequest, *, reason: str = "") -> Forbidden:
    """Return the refusal as Kubernetes words it."""
    resource = f"{access.plural}.{access.group}" if access.group else access.plural
    subject = f'{resource} "{access.name}" is forbidden' if access.name else f"{resource} is forbidden"
    why = f'User "{user.name}" cannot {access}' + (f": {reason}" if reason else "")
    return Forbidden(
        f"{subject if access.plural else 'forbidden'}: {why}",
        group=access.group,
        kind=access.plural,
        name=access.name,
    )
