"""Privilege escalation prevention: nobody may grant permissions they do not have (Kubernetes docs, "Using RBAC")."""

from collections.abc import Sequence

import msgspec

from edgekube.api.errors import NotFound
from edgekube.api.kinds.rbac_v1 import GROUP
from edgekube.api.types.rbac_v1 import PolicyRule, RoleRef
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import MASTERS
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.rbac.rules import count_permissions, describe, uncovered_rules

ROLE_KINDS = frozenset({f"roles.{GROUP}", f"clusterroles.{GROUP}"})
BINDING_KINDS = frozenset({f"rolebindings.{GROUP}", f"clusterrolebindings.{GROUP}"})
VERBS = {True: "escalate", False: "bind"}
"""The verb on the role that allows it all the same: by whether a role itself is written."""
MAX_PERMISSIONS = 20_000
"""That are compared one by one; four lists of a hundred words are a hundred million."""
MAX_COMPARISONS = 2_000_000
WORDS_PER_COMPARISON = 32
"""Of a permission with a rule of the writer, who can give themselves any number of rules."""
EVERYTHING = (
    PolicyRule(verbs=("*",), api_groups=("*",), resources=("*",)),
    PolicyRule(verbs=("*",), non_resource_urls=("*",)),
)
"""What an aggregated role may come to: its selectors gather whatever is labelled, now and later."""


class EscalationCheck:
    """Admission plug-in that rejects roles and bindings with more permissions than the writer has."""

    verbs = frozenset({"create", "update"})
    resources = ROLE_KINDS | BINDING_KINDS

    def __init__(self, rbac: RbacAuthorizer, authorization: AuthorizerChain) -> None:
        self._rbac = rbac
        self._authorization = authorization

    async def admit(self, attributes: Attributes) -> None:
        """Compare the permissions granted with those of the writer; raises Forbidden."""
        target = attributes.target
        obj = attributes.obj
        user = attributes.user
        is_role = target.row.group_resource in ROLE_KINDS
        ref = None if is_role else msgspec.convert(obj["roleRef"], RoleRef)
        plural, name = (
            (target.row.plural, attributes.name) if ref is None else (f"{ref.kind.lower()}s", ref.name)
        )
        asked = AccessRequest(
            verb=VERBS[is_role], group=GROUP, plural=plural, namespace=target.namespace, name=name
        )
        if MASTERS in user.groups or self._authorization.allows(user, asked):
            return
        owned = self._rbac.rules(user, target.namespace)
        wanted = _rules_of(attributes, owned) if ref is None else self._rbac.role(ref, target.namespace)
        if wanted is None:
            # Whoever makes the role later decides what this binding gives: only `bind` allows that.
            raise NotFound(f'{plural}.{GROUP} "{name}" not found', group=GROUP, kind=plural, name=name)
        held = frozenset(owned)
        wanted = tuple(rule for rule in wanted if rule not in held)
        each = 1 + sum(
            1 + sum(map(len, msgspec.structs.astuple(rule))) // WORDS_PER_COMPARISON for rule in owned
        )
        if count_permissions(wanted) > (most := min(MAX_PERMISSIONS, MAX_COMPARISONS // each)):
            raise attributes.forbid(
                f"the role has more than {most} combinations of verb, group, resource and name: "
                f'split it, or ask for the verb "{asked.verb}" on it'
            )
        missing = uncovered_rules(owned, wanted)
        if missing:
            listed = "\n".join(map(describe, missing))
            raise attributes.forbid(
                f'user "{user.name}" (groups={list(user.groups)}) is attempting to grant RBAC permissions not currently held:\n{listed}'
            )


def _rules_of(attributes: Attributes, owned: Sequence[PolicyRule]) -> tuple[PolicyRule, ...]:
    """Return what the written role gives; raises Forbidden for one that gathers others, unless its writer may do everything."""
    aggregated = any(
        role and (role.get("aggregationRule") or {}).get("clusterRoleSelectors")
        for role in (attributes.obj, attributes.old)
    )
    if aggregated and uncovered_rules(owned, EVERYTHING):
        raise attributes.forbid("must have cluster-admin privileges to use an aggregationRule")
    return msgspec.convert(attributes.obj.get("rules") or (), tuple[PolicyRule, ...])
