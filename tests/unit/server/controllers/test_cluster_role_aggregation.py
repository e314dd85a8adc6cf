"""Tests that an aggregated ClusterRole contains the rules of the roles that it selects."""

from edgekube.api.kinds import rbac_v1 as rbac
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1, rbac_v1

LABEL = {"rbac.authorization.k8s.io/aggregate-to-view": "true"}


async def test_aggregated_cluster_role_gains_and_loses_the_rules_of_a_labeled_role(control_plane):
    rule = rbac_v1.PolicyRule(api_groups=("example.com",), resources=("widgets",), verbs=("get", "list"))
    meta = meta_v1.ObjectMeta(name="widgets-view", labels=LABEL)
    await control_plane.client.create(rbac.CLUSTER_ROLES, rbac_v1.ClusterRole(metadata=meta, rules=(rule,)))

    async def seen(expected):
        view = await control_plane.client.get(rbac.CLUSTER_ROLES, Key("", "view"))
        return (rule in view.rules) == expected

    await control_plane.eventually(lambda: seen(True))
    await control_plane.client.delete(rbac.CLUSTER_ROLES, Key("", "widgets-view"))
    await control_plane.eventually(lambda: seen(False))
