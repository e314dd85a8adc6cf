"""Fills in the rules of each ClusterRole that has an `aggregationRule`."""

from collections.abc import Iterable

import msgspec

from edgekube.api.helpers.selectors import matches
from edgekube.api.kinds import rbac_v1 as rbac
from edgekube.api.resource import Key, key_of
from edgekube.api.types import rbac_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

Role = rbac_v1.ClusterRole


def aggregate_rules(role: Role, roles: Iterable[Role]) -> tuple[rbac_v1.PolicyRule, ...]:
    """Return the rules of all ClusterRoles that `role` aggregates, without duplicates."""
    rule = role.aggregation_rule
    selectors = rule.cluster_role_selectors if rule else ()
    found: list[rbac_v1.PolicyRule] = []
    for other in sorted(roles, key=lambda r: r.metadata.name):
        if other.metadata.name == role.metadata.name or other.metadata.deletion_timestamp:
            continue
        if any(matches(selector, other.metadata.labels) for selector in selectors):
            found += [policy_rule for policy_rule in other.rules if policy_rule not in found]
    return tuple(found)


class ClusterRoleAggregationReconciler:
    """Writes the rules of aggregated ClusterRoles."""

    def __init__(self, context: ControllerContext) -> None:
        self.roles = context.informers.of(rbac.CLUSTER_ROLES)
        self._writer = ObjectWriter(context.client, self.roles)

    async def reconcile(self, key: Key) -> float | None:
        """Update the rules of one aggregated ClusterRole."""
        role = self.roles.get(key)
        if role is None or role.aggregation_rule is None or role.metadata.deletion_timestamp:
            return None
        rules = aggregate_rules(role, self.roles)
        if rules != role.rules:
            await self._writer.update(msgspec.structs.replace(role, rules=rules))
        return None

    def keys(self, _role: Role) -> list[Key]:
        """Return the keys of all aggregated ClusterRoles."""
        return [key_of(role) for role in self.roles if role.aggregation_rule is not None]


def build(context: ControllerContext) -> Controller[Key]:
    """Create the ClusterRole aggregation controller."""
    reconciler = ClusterRoleAggregationReconciler(context)
    controller = Controller("clusterrole-aggregation", reconciler)
    controller.watch(reconciler.roles, reconciler.keys)
    return controller
