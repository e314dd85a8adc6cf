"""The RBAC authorizer, which indexes the role bindings in the watch caches by subject."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, RESOURCES, ROLE_BINDINGS, ROLES
from edgekube.api.selectors import label_matcher
from edgekube.api.types.rbac_v1 import (
    ClusterRole,
    PolicyRule,
    Role,
    RoleBinding,
    RoleRef,
    Subject,
)
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import SERVICE_ACCOUNT_PREFIX, User
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.rbac.rules import allows

Rules = tuple[PolicyRule, ...]


@dataclass(frozen=True, slots=True)
class BoundRules:
    """The rules that a binding grants to one of its subjects."""

    rules: Rules
    binding: RoleBinding
    subject: Subject


@dataclass(frozen=True, slots=True)
class SubjectRules:
    """An index of the roles that are bound to each subject, in one namespace or cluster-wide.

    A subject's key is `("User", name)` or `("Group", name)`.
    """

    revisions: tuple[int, ...] = ()
    """The revisions of the roles and bindings that the index was built from."""
    by_subject: dict[tuple[str, str], dict[RoleRef, BoundRules]] = field(default_factory=dict)


class RbacAuthorizer:
    """Authorizes requests based on roles and their bindings.

    It also resolves a user's rules for access reviews and the privilege escalation check. Each namespace has
    its own index, so its roles and bindings can slow down only requests in that namespace.

    Unlike in Kubernetes, a deleted role or binding grants nothing while a finalizer keeps it. Otherwise, a
    user could delay the loss of a permission indefinitely.
    """

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._indexed_revisions: tuple[int, ...] = ()
        self._cluster_roles: tuple[int, dict[str, Rules]] = (-1, {})
        self._scopes: dict[str, SubjectRules] = {}
        """The index of each namespace that has bindings. The key "" holds the cluster-wide index."""
        self._fresh: set[str] = set()

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True if a rule allows the request, or None otherwise. RBAC never denies explicitly."""
        return True if self._find_grant(user, access) else None

    def reason(self, user: User, access: AccessRequest) -> str:
        """Describe the RBAC role binding that allows the request, or return "" if there is none."""
        grant = self._find_grant(user, access)
        return f"RBAC: allowed by {_describe_binding(grant.binding, grant.subject)}" if grant else ""

    def rules(self, user: User, namespace: str) -> list[PolicyRule]:
        """Return every rule that applies to `user` in `namespace`."""
        return [rule for grant in self._grants(user, namespace) for rule in grant.rules]

    def role(self, ref: RoleRef, namespace: str) -> Rules | None:
        """Return the rules of the role that a binding in `namespace` refers to, or None if it is missing."""
        if ref.kind == "Role":
            entry = self._caches.of(ROLES).get(namespace, ref.name)
            found = msgspec.json.decode(entry.raw, type=Role) if entry else None
            return None if found is None or found.metadata.deletion_timestamp else found.rules
        cache = self._caches.of(CLUSTER_ROLES)
        if cache.revision != self._cluster_roles[0]:
            stored = (msgspec.json.decode(entry.raw, type=ClusterRole) for entry in cache.page().entries)
            roles = [role for role in stored if not role.metadata.deletion_timestamp]
            self._cluster_roles = (
                cache.revision,
                {role.metadata.name: _aggregated(role, roles) for role in roles},
            )
        return self._cluster_roles[1].get(ref.name) if ref.kind == "ClusterRole" else None

    def _find_grant(self, user: User, access: AccessRequest) -> BoundRules | None:
        for grant in self._grants(user, access.namespace):
            for rule in grant.rules:
                if allows(rule, access):
                    return grant
        return None

    def _grants(self, user: User, namespace: str) -> Iterator[BoundRules]:
        """Yield the rules of each role that is bound to the user.

        Cluster-wide bindings come first, followed by the bindings in `namespace`. Within each of these two
        groups, a role appears only once.
        """
        self._invalidate_if_changed()
        subjects = dict.fromkeys((("User", user.name), *(("Group", group) for group in user.groups)))
        for scope in ("", namespace) if namespace else ("",):
            if scope in self._scopes:
                by_subject = self._current(scope).by_subject
                grants: dict[RoleRef, BoundRules] = {}
                for subject in subjects:
                    grants.update(by_subject.get(subject, ()))
                yield from grants.values()

    def _invalidate_if_changed(self) -> None:
        revisions = tuple(self._caches.of(resource).revision for resource in RESOURCES)
        if revisions != self._indexed_revisions:
            scopes = {"", *(entry.namespace for entry in self._caches.of(ROLE_BINDINGS).page().entries)}
            self._scopes = {scope: self._scopes.get(scope) or SubjectRules() for scope in scopes}
            self._indexed_revisions = revisions
            self._fresh = set()

    def _current(self, scope: str) -> SubjectRules:
        if scope not in self._fresh:
            of = self._caches.of
            bindings = of(ROLE_BINDINGS if scope else CLUSTER_ROLE_BINDINGS).page(scope).entries
            roles = of(ROLES).page(scope).entries if scope else ()
            revisions = (of(CLUSTER_ROLES).revision, *(entry.revision for entry in (*bindings, *roles)))
            if revisions != self._scopes[scope].revisions:
                self._scopes[scope] = self._build(bindings, revisions)
            self._fresh.add(scope)
        return self._scopes[scope]

    def _build(self, bindings: Sequence[CacheEntry], revisions: tuple[int, ...]) -> SubjectRules:
        built = SubjectRules(revisions)
        role = functools.cache(self.role)
        for entry in bindings:
            # A ClusterRoleBinding has the same fields.
            binding = msgspec.json.decode(entry.raw, type=RoleBinding)
            if not binding.metadata.deletion_timestamp and (rules := role(binding.role_ref, entry.namespace)):
                for subject in binding.subjects:
                    grants = built.by_subject.setdefault(_subject(subject, entry.namespace), {})
                    grants.setdefault(binding.role_ref, BoundRules(rules, binding, subject))
        return built


def _aggregated(
    role: ClusterRole, others: Sequence[ClusterRole], ancestors: frozenset[str] = frozenset()
) -> Rules:
    """Return a ClusterRole's rules. For an aggregated role, collect them recursively by selector."""
    if role.aggregation_rule is None:
        return role.rules
    ancestors |= {role.metadata.name}
    matchers = [label_matcher(selector) for selector in role.aggregation_rule.cluster_role_selectors]
    selected = (
        other
        for other in others
        if other.metadata.name not in ancestors
        and any(matcher.matches(other.metadata.labels) for matcher in matchers)
    )
    return tuple(rule for other in selected for rule in _aggregated(other, others, ancestors))


def _describe_binding(binding: RoleBinding, subject: Subject) -> str:
    namespace = binding.metadata.namespace
    ref = binding.role_ref
    kind = "RoleBinding" if namespace else "ClusterRoleBinding"
    name = f"{binding.metadata.name}/{namespace}" if namespace else binding.metadata.name
    account = subject.kind == "ServiceAccount"
    subject_name = f"{subject.name}/{subject.namespace or namespace}" if account else subject.name
    return f'{kind} "{name}" of {ref.kind} "{ref.name}" to {subject.kind} "{subject_name}"'


def _subject(subject: Subject, namespace: str) -> tuple[str, str]:
    if subject.kind == "ServiceAccount":
        return "User", f"{SERVICE_ACCOUNT_PREFIX}{subject.namespace or namespace}:{subject.name}"
    return subject.kind, subject.name
