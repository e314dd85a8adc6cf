"""The RBAC authorizer: role bindings indexed by subject, from the watch caches."""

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
    """The rules that a binding gives to one of its subjects."""

    rules: Rules
    binding: RoleBinding
    subject: Subject


@dataclass(frozen=True, slots=True)
class SubjectRules:
    """The roles of subjects in one namespace, or everywhere; keys are `("User", name)` and `("Group", name)`."""

    revisions: tuple[int, ...] = ()
    """Of all that it was made of."""
    by_subject: dict[tuple[str, str], dict[RoleRef, BoundRules]] = field(default_factory=dict)


class RbacAuthorizer:
    """
    Authorizes by Roles and bindings; also resolves rules for reviews and the escalation check.

    What a namespace's administrator writes costs only requests in that namespace.
    """

    def __init__(self, caches: WatchCaches) -> None:
        self._caches = caches
        self._seen: tuple[int, ...] = ()
        self._cluster_roles: tuple[int, dict[str, Rules]] = (-1, {})
        self._scopes: dict[str, SubjectRules] = {}
        """By namespace, for those with bindings; "" is the cluster."""
        self._fresh: set[str] = set()

    def allows(self, user: User, access: AccessRequest) -> bool | None:
        """Return True, or None: RBAC never denies."""
        return True if self._allowing(user, access) else None

    def reason(self, user: User, access: AccessRequest) -> str:
        """Return the binding that allows the request; "" when none does."""
        grant = self._allowing(user, access)
        return f"RBAC: allowed by {_source(grant.binding, grant.subject)}" if grant else ""

    def rules(self, user: User, namespace: str) -> list[PolicyRule]:
        """Return every rule that applies to `user` in `namespace`."""
        return [rule for grant in self._grants(user, namespace) for rule in grant.rules]

    def role(self, ref: RoleRef, namespace: str) -> Rules | None:
        """Return the rules of the role that a binding in `namespace` refers to; None when there is no such role."""
        if ref.kind == "Role":
            entry = self._caches.of(ROLES).get(namespace, ref.name)
            return msgspec.json.decode(entry.raw, type=Role).rules if entry else None
        cache = self._caches.of(CLUSTER_ROLES)
        if cache.revision != self._cluster_roles[0]:
            roles = [msgspec.json.decode(entry.raw, type=ClusterRole) for entry in cache.page().entries]
            self._cluster_roles = (
                cache.revision,
                {role.metadata.name: _aggregated(role, roles) for role in roles},
            )
        return self._cluster_roles[1].get(ref.name) if ref.kind == "ClusterRole" else None

    def _allowing(self, user: User, access: AccessRequest) -> BoundRules | None:
        for grant in self._grants(user, access.namespace):
            for rule in grant.rules:
                if allows(rule, access):
                    return grant
        return None

    def _grants(self, user: User, namespace: str) -> Iterator[BoundRules]:
        """Yield each role of a user once, however often it is bound; those of the cluster first."""
        self._notice_changes()
        subjects = dict.fromkeys((("User", user.name), *(("Group", group) for group in user.groups)))
        for scope in ("", namespace) if namespace else ("",):
            if scope in self._scopes:
                by_subject = self._current(scope).by_subject
                grants: dict[RoleRef, BoundRules] = {}
                for subject in subjects:
                    grants.update(by_subject.get(subject, ()))
                yield from grants.values()

    def _notice_changes(self) -> None:
        seen = tuple(self._caches.of(row).revision for row in RESOURCES)
        if seen != self._seen:
            scopes = {"", *(entry.namespace for entry in self._caches.of(ROLE_BINDINGS).page().entries)}
            self._scopes = {scope: self._scopes.get(scope) or SubjectRules() for scope in scopes}
            self._seen = seen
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
            if rules := role(binding.role_ref, entry.namespace):
                for subject in binding.subjects:
                    grants = built.by_subject.setdefault(_subject(subject, entry.namespace), {})
                    grants.setdefault(binding.role_ref, BoundRules(rules, binding, subject))
        return built


def _aggregated(
    role: ClusterRole, others: Sequence[ClusterRole], above: frozenset[str] = frozenset()
) -> Rules:
    """Return a role's rules; of an aggregated one, those of all roles its selectors choose, however deep."""
    if role.aggregation_rule is None:
        return role.rules
    above |= {role.metadata.name}
    matchers = [label_matcher(selector) for selector in role.aggregation_rule.cluster_role_selectors]
    chosen = (
        other
        for other in others
        if other.metadata.name not in above
        and any(matcher.matches(other.metadata.labels) for matcher in matchers)
    )
    return tuple(rule for other in chosen for rule in _aggregated(other, others, above))


def _source(binding: RoleBinding, subject: Subject) -> str:
    namespace = binding.metadata.namespace
    ref = binding.role_ref
    kind = "RoleBinding" if namespace else "ClusterRoleBinding"
    name = f"{binding.metadata.name}/{namespace}" if namespace else binding.metadata.name
    account = subject.kind == "ServiceAccount"
    who = f"{subject.name}/{subject.namespace or namespace}" if account else subject.name
    return f'{kind} "{name}" of {ref.kind} "{ref.name}" to {subject.kind} "{who}"'


def _subject(subject: Subject, namespace: str) -> tuple[str, str]:
    if subject.kind == "ServiceAccount":
        return "User", f"{SERVICE_ACCOUNT_PREFIX}{subject.namespace or namespace}:{subject.name}"
    return subject.kind, subject.name
