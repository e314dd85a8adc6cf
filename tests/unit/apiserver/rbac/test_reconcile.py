"""Tests that startup restores missing parts of the default roles and keeps what users added."""

import msgspec
import pytest

from edgekube.api.types.rbac_v1 import PolicyRule, Subject
from edgekube.apiserver.base.user import User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.rbac import reconcile
from edgekube.apiserver.rbac.bootstrap_policy import AUTO_UPDATE, cluster_role_bindings, cluster_roles
from edgekube.apiserver.rbac.rules import uncovered_rules
from edgekube.client.typed import Client

ADMIN = User("admin", ("system:masters", "system:authenticated"))
CUSTOM_RULE = PolicyRule(verbs=("get",), api_groups=("example.com",), resources=("things",))
replace = msgspec.structs.replace


def without_auto_update(current):
    meta = replace(current.metadata, annotations={AUTO_UPDATE: "false"})
    return replace(current, metadata=meta)


@pytest.mark.parametrize(
    "desired", [role for role in cluster_roles() if role.rules], ids=lambda role: role.metadata.name
)
def test_rbac_reconciliation_restores_default_role_rules_and_keeps_user_added_rules(desired):
    current = replace(desired, rules=(CUSTOM_RULE,))
    reconciled = reconcile.role(current, desired)
    assert CUSTOM_RULE in reconciled.rules
    assert not uncovered_rules(reconciled.rules, desired.rules)
    assert reconcile.role(reconciled, desired) is None
    assert reconcile.role(without_auto_update(current), desired) is None


def test_rbac_reconciliation_restores_default_binding_subjects_and_keeps_user_added_subjects():
    desired = cluster_role_bindings()[0]
    own = Subject(kind="User", name="ann")
    current = replace(desired, subjects=(own,))
    assert reconcile.binding(current, desired).subjects == (own, *desired.subjects)
    assert reconcile.binding(desired, desired) is None
    assert reconcile.binding(without_auto_update(current), desired) is None


async def test_bootstrap_restores_the_rules_of_a_default_role(api):
    path = "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:discovery"
    role = await api.get(path)
    await api.put(path, {**role, "rules": []})
    await bootstrap(Client(api.server.local(ADMIN)), BootstrapConfig(address="192.0.2.1"))
    assert (await api.get(path))["rules"], "bootstrap should restore the rules"
