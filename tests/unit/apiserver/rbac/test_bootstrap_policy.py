"""Tests of the default RBAC roles and bindings of a new cluster."""

import pytest

from edgekube.apiserver.base.user import User
from edgekube.apiserver.rbac import bootstrap_policy
from edgekube.apiserver.rbac.bootstrap_policy import rules

RBAC = "/apis/rbac.authorization.k8s.io/v1"
REVIEWS = "/apis/authorization.k8s.io/v1/subjectaccessreviews"


def test_text_notation_of_default_rbac_roles_is_parsed_into_one_policy_rule_per_line():
    one, path = rules("READ core+apps pods,deployments/scale x,y\nget /metrics,/healthz/*")
    assert (one.verbs, one.api_groups) == (("get", "list", "watch"), ("", "apps"))
    assert (one.resources, one.resource_names) == (("pods", "deployments/scale"), ("x", "y"))
    assert (path.verbs, path.non_resource_urls) == (("get",), ("/metrics", "/healthz/*"))


def test_every_default_rbac_binding_refers_to_an_existing_role():
    names = {role.metadata.name for role in bootstrap_policy.cluster_roles()}
    assert {binding.role_ref.name for binding in bootstrap_policy.cluster_role_bindings()} <= names
    named = {(role.metadata.namespace, role.metadata.name) for role in bootstrap_policy.roles()}
    bound = {(each.metadata.namespace, each.role_ref.name) for each in bootstrap_policy.role_bindings()}
    assert bound == named
    assert len(names) == len(bootstrap_policy.cluster_roles())


async def test_default_roles_and_bindings_exist_after_bootstrap(api):
    found = {each["metadata"]["name"] for each in (await api.get(f"{RBAC}/clusterroles"))["items"]}
    assert {"admin", "edit", "view", "system:node", "system:kube-scheduler", "system:monitoring"} <= found
    assert {"system:controller:deployment-controller", "system:auth-delegator", "system:coredns"} <= found
    await api.get(f"{RBAC}/namespaces/kube-system/roles/extension-apiserver-authentication-reader")
    await api.get(f"{RBAC}/namespaces/kube-public/rolebindings/system:controller:bootstrap-signer")


CASES = [
    ("view", "list apps statefulsets", True),
    ("view", "get core secrets", False),
    ("view", "create core pods", False),
    ("edit", "get core secrets", True),
    ("edit", "create batch cronjobs", True),
    ("edit", "watch core events", True),
    ("edit", "create rbac.authorization.k8s.io roles", False),
    ("edit", "delete networking.k8s.io ingresses", True),
    ("admin", "create rbac.authorization.k8s.io roles", True),
    ("admin", "create apps deployments", True),
    ("admin", "update core resourcequotas", False),
    ("admin", "patch policy poddisruptionbudgets", True),
    ("edit", "create core serviceaccounts/token", True),
    ("view", "get core pods/log", True),
]


@pytest.mark.parametrize(("role", "action", "allowed"), CASES)
async def test_view_edit_and_admin_roles_grant_the_expected_permissions(api, role, action, allowed):
    ref = {"kind": "ClusterRole", "name": role, "apiGroup": "rbac.authorization.k8s.io"}
    subject = {"kind": "User", "name": "ann", "apiGroup": "rbac.authorization.k8s.io"}
    path = f"{RBAC}/namespaces/default/rolebindings"
    await api.post(path, {"metadata": {"name": "ann"}, "roleRef": ref, "subjects": [subject]})
    await api.get(path)
    assert await is_allowed(api, "ann", (), action) is allowed


async def is_allowed(api, user, groups, action):
    verb, group, resource = action.split()
    plural, _, part = resource.partition("/")
    resource_attributes = {"verb": verb, "group": "" if group == "core" else group, "resource": plural}
    attributes = {**resource_attributes, "subresource": part, "namespace": "default"}
    review = {"spec": {"user": user, "groups": list(groups), "resourceAttributes": attributes}}
    return (await api.post(REVIEWS, review))["status"]["allowed"]


async def test_controller_service_accounts_and_monitoring_group_have_their_default_rbac_permissions(api):
    account = "system:serviceaccount:kube-system:deployment-controller"
    assert await is_allowed(api, account, (), "create apps replicasets")
    assert not await is_allowed(api, account, (), "create core secrets")
    monitor = User("prometheus", ("system:monitoring", "system:authenticated"))
    assert (await api.send("GET", "/metrics", user=monitor)).code == 200
    joe = User("joe", ("system:authenticated",))
    assert (await api.send("GET", "/metrics", user=joe)).code == 403
