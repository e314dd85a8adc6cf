"""Tests of RBAC: rule matching, bindings, aggregation and escalation prevention."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import Forbidden, Invalid
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NAMESPACES, POD_TEMPLATES, PODS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, GROUP, ROLE_BINDINGS, ROLES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.api.types.rbac_v1 import (
    AggregationRule,
    ClusterRole,
    ClusterRoleBinding,
    PolicyRule,
    Role,
    RoleBinding,
    RoleRef,
    Subject,
)
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User, service_account, with_authenticated_group
from edgekube.apiserver.rbac.rules import allows, uncovered_rules
from edgekube.client.typed import Client

JOE = with_authenticated_group(User("joe"))
verb_names = st.sampled_from(["get", "list", "create"])
rules = st.builds(
    PolicyRule,
    verbs=st.lists(st.sampled_from(["get", "list", "*"]), min_size=1, max_size=2).map(tuple),
    api_groups=st.lists(st.sampled_from(["", "apps", "*"]), min_size=1, max_size=2).map(tuple),
    resources=st.lists(st.sampled_from(["pods", "pods/log", "*/log", "*"]), min_size=1, max_size=2).map(
        tuple
    ),
    resource_names=st.lists(st.sampled_from(["a", "b"]), max_size=1).map(tuple),
)
accesses = st.builds(
    AccessRequest,
    verb=verb_names,
    group=st.sampled_from(["", "apps"]),
    plural=st.just("pods"),
    subresource=st.sampled_from(["", "log"]),
    name=st.sampled_from(["a", "b", "c"]),
)


def meta(name, namespace=""):
    return meta_v1.ObjectMeta(name=name, namespace=namespace)


def rule(*verbs, resources=("configmaps",), groups=("",), names=()):
    return PolicyRule(verbs=verbs, api_groups=groups, resources=resources, resource_names=names)


def ref(name, kind="ClusterRole"):
    return RoleRef(api_group=GROUP, kind=kind, name=name)


@pytest.mark.parametrize(
    ("given_rule", "access", "expected"),
    [
        (rule("get"), AccessRequest(verb="get", plural="configmaps"), True),
        (rule("get"), AccessRequest(verb="list", plural="configmaps"), False),
        (rule("*"), AccessRequest(verb="delete", plural="configmaps"), True),
        (rule("get", groups=("apps",)), AccessRequest(verb="get", plural="configmaps"), False),
        (rule("get", names=("a",)), AccessRequest(verb="get", plural="configmaps", name="a"), True),
        (rule("list", names=("a",)), AccessRequest(verb="list", plural="configmaps"), False),
        (
            rule("get", resources=("pods",)),
            AccessRequest(verb="get", plural="pods", subresource="log"),
            False,
        ),
        (
            rule("get", resources=("pods/log",)),
            AccessRequest(verb="get", plural="pods", subresource="log"),
            True,
        ),
        (
            rule("get", resources=("*/log",)),
            AccessRequest(verb="get", plural="pods", subresource="log"),
            True,
        ),
        (rule("get", resources=("*",)), AccessRequest(verb="get", plural="pods", subresource="log"), True),
        (
            PolicyRule(verbs=("get",), non_resource_urls=("/metrics",)),
            AccessRequest(verb="get", path="/metrics"),
            True,
        ),
        (
            PolicyRule(verbs=("get",), non_resource_urls=("/apis/*",)),
            AccessRequest(verb="get", path="/apis/apps"),
            True,
        ),
        (
            PolicyRule(verbs=("get",), non_resource_urls=("/apis/*",)),
            AccessRequest(verb="get", path="/api"),
            False,
        ),
        (rule("get", resources=("*",)), AccessRequest(verb="get", path="/api"), False),
    ],
)
def test_rbac_rule_matches_by_verb_group_resource_name_and_url(given_rule, access, expected):
    assert allows(given_rule, access) is expected


@given(owned=st.lists(rules, max_size=3), requested=rules, access=accesses)
def test_rbac_rule_that_passes_the_escalation_check_grants_no_additional_access(owned, requested, access):
    if not uncovered_rules(owned, [requested]) and allows(requested, access):
        assert any(allows(own, access) for own in owned)


@given(owned=st.lists(rules, min_size=1, max_size=3))
def test_rbac_escalation_check_allows_granting_exactly_the_rules_that_a_user_holds(owned):
    assert uncovered_rules(owned, owned) == []


@pytest.fixture
def joe(api_server):
    return Client(api_server.local(JOE))


async def wait_for_rbac_caches(client):
    """Wait until the server's caches contain all roles and bindings.

    As in Kubernetes, permissions apply only from then on.
    """
    for resource in (ROLES, ROLE_BINDINGS, CLUSTER_ROLES, CLUSTER_ROLE_BINDINGS):
        await client.list(resource)


async def grant(client, user, role, *, namespace=""):
    subject = Subject(kind="User", name=user, api_group=GROUP)
    if namespace:
        binding = RoleBinding(
            metadata=meta(f"{user}-{role}", namespace), role_ref=ref(role), subjects=(subject,)
        )
        await client.create(ROLE_BINDINGS, binding)
    else:
        whole = ClusterRoleBinding(metadata=meta(f"{user}-{role}"), role_ref=ref(role), subjects=(subject,))
        await client.create(CLUSTER_ROLE_BINDINGS, whole)
    await wait_for_rbac_caches(client)


@pytest.fixture
async def namespaces(api_client):
    for name in ("a", "b"):
        await api_client.create(NAMESPACES, core_v1.Namespace(metadata=meta(name)))


async def test_role_binding_applies_only_in_its_namespace(api_client, joe, namespaces):
    with pytest.raises(Forbidden, match='User "joe" cannot list resource "configmaps"'):
        await joe.list(CONFIG_MAPS, namespace="a")
    await grant(api_client, "joe", "view", namespace="a")
    assert (await joe.list(CONFIG_MAPS, namespace="a")).items == []
    for namespace in ("b", ""):
        with pytest.raises(Forbidden):
            await joe.list(CONFIG_MAPS, namespace=namespace)
    with pytest.raises(Forbidden):
        await joe.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta("x", "a")))
    await api_client.delete(ROLE_BINDINGS, Key("a", "joe-view"))
    await wait_for_rbac_caches(api_client)
    with pytest.raises(Forbidden):
        await joe.list(CONFIG_MAPS, namespace="a")


async def test_cluster_role_binding_applies_in_all_namespaces(api_client, joe, namespaces):
    await grant(api_client, "joe", "edit")
    await joe.create(CONFIG_MAPS, core_v1.ConfigMap(metadata=meta("x", "b")))
    assert len((await joe.list(CONFIG_MAPS)).items) == 1
    await joe.list(PODS)


async def test_role_can_be_bound_to_a_service_account_of_another_namespace(
    api_server, api_client, namespaces
):
    account = Client(api_server.local(service_account("a", "robot", "uid", {})))
    await api_client.create(ROLES, Role(metadata=meta("reader", "b"), rules=(rule("get", "list"),)))
    subject = Subject(kind="ServiceAccount", name="robot", namespace="a")
    binding = RoleBinding(metadata=meta("robot", "b"), role_ref=ref("reader", "Role"), subjects=(subject,))
    await api_client.create(ROLE_BINDINGS, binding)
    await wait_for_rbac_caches(api_client)
    await account.list(CONFIG_MAPS, namespace="b")
    with pytest.raises(Forbidden, match="system:serviceaccount:a:robot"):
        await account.list(CONFIG_MAPS, namespace="a")


async def test_aggregated_role_includes_rules_of_labeled_roles_even_with_a_cycle(api_client, joe, namespaces):
    await grant(api_client, "joe", "admin", namespace="a")
    with pytest.raises(Forbidden):
        await joe.list(POD_TEMPLATES, namespace="a")
    # This label adds the role to view. The edit role includes view, and admin includes edit.
    labels = {"rbac.authorization.k8s.io/aggregate-to-view": "true"}
    extra = ClusterRole(
        metadata=meta_v1.ObjectMeta(name="more", labels=labels),
        rules=(rule("list", resources=("podtemplates",)),),
    )
    await api_client.create(CLUSTER_ROLES, extra)
    # This role selects its own label. The cycle must add no rules and must not cause a hang.
    selector = meta_v1.LabelSelector(match_labels=labels)
    circle = ClusterRole(
        metadata=meta_v1.ObjectMeta(name="circle", labels=labels),
        aggregation_rule=AggregationRule(cluster_role_selectors=(selector,)),
    )
    await api_client.create(CLUSTER_ROLES, circle)
    await wait_for_rbac_caches(api_client)
    await joe.list(POD_TEMPLATES, namespace="a")
    with pytest.raises(Forbidden):
        await joe.list(POD_TEMPLATES, namespace="b")


async def test_user_cannot_grant_permissions_that_they_do_not_hold(api_client, joe, namespaces):
    await grant(api_client, "joe", "admin", namespace="a")
    await joe.create(ROLES, Role(metadata=meta("fine", "a"), rules=(rule("get", resources=("pods",)),)))
    with pytest.raises(
        Forbidden,
        match=(
            r"attempting to grant RBAC permissions not currently held:\n"
            r'\{APIGroups:\[""\], Resources:\["nodes"\]'
        ),
    ):
        await joe.create(ROLES, Role(metadata=meta("high", "a"), rules=(rule("get", resources=("nodes",)),)))
    subject = Subject(kind="User", name="joe", api_group=GROUP)
    escalating_binding = RoleBinding(
        metadata=meta("climb", "a"), role_ref=ref("cluster-admin"), subjects=(subject,)
    )
    with pytest.raises(Forbidden, match="not currently held"):
        await joe.create(ROLE_BINDINGS, escalating_binding)
    with pytest.raises(Forbidden):
        await joe.create(CLUSTER_ROLES, ClusterRole(metadata=meta("x")))


async def test_role_ref_of_a_binding_is_immutable(api_client, namespaces):
    await grant(api_client, "joe", "view", namespace="a")
    with pytest.raises(Invalid, match="cannot change roleRef"):
        await api_client.patch(ROLE_BINDINGS, Key("a", "joe-view"), {"roleRef": {"name": "edit"}})


@pytest.mark.parametrize(
    ("role", "field"),
    [
        (PolicyRule(verbs=(), api_groups=("",), resources=("pods",)), "rules[0].verbs"),
        (PolicyRule(verbs=("get",), resources=("pods",)), "rules[0].apiGroups"),
        (PolicyRule(verbs=("get",), api_groups=("",)), "rules[0].resources"),
        (PolicyRule(verbs=("get",), non_resource_urls=("/x",)), "rules[0].nonResourceURLs"),
    ],
)
async def test_invalid_rbac_rule_error_names_the_field(api_client, namespaces, role, field):
    with pytest.raises(Invalid) as caught:
        await api_client.create(ROLES, Role(metadata=meta("bad", "a"), rules=(role,)))
    assert field in {cause.field for cause in caught.value.causes}


async def test_rbac_authorization_reason_names_the_role_binding_that_allows_the_request(
    api_server, api_client
):
    await api_client.create(NAMESPACES, core_v1.Namespace(metadata=meta("a")))
    await grant(api_client, "joe", "view", namespace="a")
    rbac = api_server.services.authorization
    access = AccessRequest(verb="list", plural="configmaps", namespace="a")
    name = (await api_client.list(ROLE_BINDINGS, namespace="a")).items[0].metadata.name
    expected = f'RBAC: allowed by RoleBinding "{name}/a" of ClusterRole "view" to User "joe"'
    assert rbac.reason(JOE, access) == expected
    assert rbac.reason(JOE, AccessRequest(verb="list", plural="secrets", namespace="a")) == ""


async def test_rbac_rule_with_resource_names_allows_list_with_matching_name_selector(api):
    home = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
    own = "/api/v1/namespaces/default/configmaps"
    names = {"verbs": ["list"], "apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["mine"]}
    await api.post(f"{home}/roles", {"metadata": {"name": "reader"}, "rules": [names]})
    joe = {"kind": "User", "name": "joe"}
    role = {"kind": "Role", "name": "reader"}
    await api.post(f"{home}/rolebindings", {"metadata": {"name": "joe"}, "subjects": [joe], "roleRef": role})
    for kind in ("roles", "rolebindings"):
        await api.get(f"{home}/{kind}")
    await api.get(f"{own}?fieldSelector=metadata.name=mine", user=JOE)
    for fields in ("metadata.name=other", "metadata.name!=mine", "metadata.namespace=default"):
        refused = await api.get(f"{own}?fieldSelector={fields}", 403, user=JOE)
        assert 'cannot list resource "configmaps"' in refused["message"]


async def test_role_binding_subjects_are_validated_and_default_to_the_namespace_of_the_binding(api):
    role_bindings, cluster_bindings = (
        f"/apis/rbac.authorization.k8s.io/v1/{kind}"
        for kind in ("namespaces/default/rolebindings", "clusterrolebindings")
    )
    robot = {"kind": "ServiceAccount", "name": "robot"}
    role = {"kind": "ClusterRole", "name": "view"}
    body = {"metadata": {"name": "a"}, "roleRef": role, "subjects": [robot]}
    status = await api.post(cluster_bindings, body, 422)
    assert status["message"].endswith("is invalid: subjects[0].namespace: Required value")
    await api.post(role_bindings, body)
    await api.get(role_bindings)  # Wait until the cache contains the binding.
    user = service_account("default", "robot", "uid", {})
    await api.get("/api/v1/namespaces/default/configmaps", user=user)
    bad = [{"kind": "User", "name": "joe", "apiGroup": "x"}, {**robot, "name": "A_", "apiGroup": "x"}]
    status = await api.post(role_bindings, {**body, "metadata": {"name": "b"}, "subjects": bad}, 422)
    fields = [cause["field"] for cause in status["details"]["causes"]]
    assert fields == ["subjects[0].apiGroup", "subjects[1].apiGroup", "subjects[1].name"]
