"""Tests of the roles and bindings that grant a permission, and of passing that permission on."""

import pytest

from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLES, ROLE_BINDINGS, ROLES
from edgekube.apiserver.base.admission import AdmissionChain, Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.rbac.escalation import EscalationCheck
from tests.support.fixed_objects import DELETED, FixedCaches, changed, named

ANN = User("ann")
RULE = {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]}
ROLE = named("reader", "a", rules=[RULE])
WIDER = {"rules": [RULE | {"verbs": ["*"]}]}
BINDING = named(
    "b", "a", roleRef={"kind": "Role", "name": "reader"}, subjects=[{"kind": "User", "name": "ann"}]
)
AGGREGATED = {"aggregationRule.clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}


@pytest.mark.parametrize(("roles", "namespace"), [(ROLES, "a"), (CLUSTER_ROLES, "")])
@pytest.mark.parametrize(
    ("role_changes", "binding_changes"),
    [
        (DELETED, {}),
        ({"rules": []}, {}),
        ({}, DELETED),
        ({}, {"metadata.namespace": "b"}),
        ({}, {"roleRef.kind": "Other"}),
        ({}, {"subjects": [{"kind": "Group", "name": "ann"}]}),
        ({}, {"subjects": [{"kind": "ServiceAccount", "name": "ann"}]}),
    ],
)
def test_permission_ends_when_its_role_or_binding_changes(roles, namespace, role_changes, binding_changes):
    role = changed(ROLE, {"metadata.namespace": namespace})
    binding = changed(BINDING, {"roleRef.kind": roles.kind})
    caches = FixedCaches((roles, role), (ROLE_BINDINGS, binding))
    authorizer = RbacAuthorizer(caches)
    access = AccessRequest(verb="get", plural="secrets", namespace="a")
    assert authorizer.allows(ANN, access)
    assert not authorizer.allows(ANN, AccessRequest(verb="get", plural="secrets"))
    caches.replace((roles, changed(role, role_changes)), (ROLE_BINDINGS, changed(binding, binding_changes)))
    assert not authorizer.allows(ANN, access)


@pytest.mark.parametrize("phase", ["admit", "readmit"])
@pytest.mark.parametrize(
    ("resource", "new", "old", "reason"),
    [
        (ROLES, WIDER, None, "not currently held"),
        (ROLES, WIDER, {}, "not currently held"),
        (ROLES, WIDER | DELETED, None, "not currently held"),
        (ROLES, WIDER | DELETED, {}, "not currently held"),
        (ROLES, WIDER, DELETED, "not currently held"),
        (ROLES, {"metadata.namespace": "b"}, None, "not currently held"),
        (ROLES, AGGREGATED, {}, "aggregationRule"),
        (ROLES, {}, AGGREGATED, "aggregationRule"),
        (ROLE_BINDINGS, {"roleRef.name": "writer"}, {}, "not currently held"),
    ],
)
async def test_user_passes_on_only_held_permissions(phase, resource, new, old, reason):
    rbac = RbacAuthorizer(
        FixedCaches((ROLES, ROLE), (ROLES, named("writer", "a", **WIDER)), (ROLE_BINDINGS, BINDING))
    )
    chain = AdmissionChain([EscalationCheck(rbac, AuthorizerChain([rbac]))])
    allowed = ROLE if resource is ROLES else BINDING

    async def write(obj, before):
        target = RequestTarget(resource, obj["metadata"]["namespace"])
        attributes = Attributes(
            verb="update" if before else "create", target=target, obj=obj, old=before, user=ANN
        )
        await chain._run(attributes, phase, run_all_plugins=True)

    await write(allowed, None)
    with pytest.raises(Forbidden, match=reason):
        await write(changed(allowed, new), None if old is None else changed(allowed, old))


@pytest.mark.parametrize(("label", "expected"), [("a", True), ("b", True), ("c", None)])
def test_aggregated_role_includes_the_matches_of_each_selector_even_if_it_selects_itself(label, expected):
    selectors = [{"matchLabels": {name: "yes"}} for name in "ab"]
    aggregated = named("reader", aggregationRule={"clusterRoleSelectors": selectors})
    caches = FixedCaches(
        (CLUSTER_ROLES, changed(aggregated, {"metadata.labels.a": "yes"})),
        (CLUSTER_ROLES, changed(named("part", rules=[RULE]), {f"metadata.labels.{label}": "yes"})),
        (ROLE_BINDINGS, changed(BINDING, {"roleRef.kind": "ClusterRole"})),
    )
    access = AccessRequest(verb="get", plural="secrets", namespace="a")
    assert RbacAuthorizer(caches).allows(ANN, access) is expected


async def test_finalizer_of_a_deleted_binding_can_be_removed_after_its_role_is_gone():
    rbac = RbacAuthorizer(FixedCaches())
    check = EscalationCheck(rbac, AuthorizerChain([rbac]))

    async def remove_finalizer(binding):
        old = changed(binding, {"metadata.finalizers": ["orphan"]})
        target = RequestTarget(ROLE_BINDINGS, "a")
        await check.admit(Attributes(verb="update", target=target, obj=binding, old=old, user=ANN))

    await remove_finalizer(changed(BINDING, DELETED))
    with pytest.raises(NotFound, match="reader"):
        await remove_finalizer(BINDING)
