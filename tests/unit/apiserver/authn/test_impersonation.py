"""Tests of the permissions that impersonation requires, and of the resulting user."""

from types import SimpleNamespace

import pytest

from edgekube.api.errors import Forbidden, InternalError
from edgekube.apiserver.authn.impersonation import impersonated_user, is_impersonating
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import User

ANN = User("ann", ("system:authenticated",))
LIST = AccessRequest(verb="list", plural="pods", namespace="default")


class RecordingAuthorizer:
    """An authorizer that records its checks and allows `impersonate` except on the given resources."""

    def __init__(self, *refused):
        self.refused = refused
        self.seen = []

    def allows(self, user, access):
        if access.verb != "impersonate":
            return None
        resource = f"{access.plural}/{access.subresource}" if access.subresource else access.plural
        self.seen.append((access.verb, access.group, resource, access.namespace, access.name))
        return resource not in self.refused


ALL_HEADERS = {
    "impersonate-user": "joe",
    "impersonate-group": "a\nb",
    "impersonate-uid": "7",
    "impersonate-extra-example.com%2fteam": "x\ny",
}


def test_impersonation_authorizes_user_groups_uid_and_extras_separately():
    authorizer = RecordingAuthorizer()
    user = impersonated_user(ANN, ALL_HEADERS, AuthorizerChain([authorizer]), action=LIST)
    assert user == User("joe", ("a", "b", "system:authenticated"), "7", {"example.com/team": ("x", "y")})
    reviews = "authentication.k8s.io"
    assert authorizer.seen == [
        ("impersonate", "", "users", "", "joe"),
        ("impersonate", "", "groups", "", "a"),
        ("impersonate", "", "groups", "", "b"),
        ("impersonate", reviews, "uids", "", "7"),
        ("impersonate", reviews, "userextras/example.com/team", "", "x"),
        ("impersonate", reviews, "userextras/example.com/team", "", "y"),
    ]


@pytest.mark.parametrize("refused", ["users", "groups", "uids", "userextras/example.com/team"])
def test_impersonation_is_forbidden_if_one_permission_is_missing(refused):
    with pytest.raises(Forbidden):
        impersonated_user(ANN, ALL_HEADERS, AuthorizerChain([RecordingAuthorizer(refused)]), action=LIST)


@pytest.mark.parametrize(
    ("name", "groups", "needs"),
    [
        (
            "system:serviceaccount:ns:sa",
            ("system:serviceaccounts", "system:serviceaccounts:ns", "system:authenticated"),
            ("impersonate", "", "serviceaccounts", "ns", "sa"),
        ),
        (
            "system:anonymous",
            ("system:unauthenticated",),
            ("impersonate", "", "users", "", "system:anonymous"),
        ),
    ],
)
def test_impersonated_service_account_and_anonymous_user_get_implicit_groups(name, groups, needs):
    authorizer = RecordingAuthorizer()
    assert (
        impersonated_user(ANN, {"impersonate-user": name}, AuthorizerChain([authorizer]), action=LIST).groups
        == groups
    )
    assert authorizer.seen == [needs]


@pytest.mark.parametrize("header", ["impersonate-group", "impersonate-uid", "impersonate-extra-x"])
def test_impersonating_group_or_uid_or_extra_field_requires_the_impersonate_user_header(header):
    assert is_impersonating({header: "x"})
    with pytest.raises(InternalError, match="without impersonating a user"):
        impersonated_user(ANN, {header: "x"}, AuthorizerChain([RecordingAuthorizer()]), action=LIST)


ON_PI = {"authentication.kubernetes.io/node-name": ("pi",)}
AGENT = User("system:serviceaccount:ns:agent", extra=ON_PI)
MODES = {
    "user-info": ("users", "groups"),
    "serviceaccount": ("serviceaccounts",),
    "associated-node": ("nodes",),
    "arbitrary-node": ("nodes",),
}


@pytest.mark.parametrize(
    ("user", "name", "group", "modes"),
    [
        (ANN, "joe", "a", {"user-info"}),
        (ANN, "joe", "system:masters", set()),
        (ANN, "system:serviceaccount:ns:sa", "", {"serviceaccount"}),
        (ANN, "system:serviceaccount:ns:sa", "a", set()),
        (ANN, "system:serviceaccount::sa", "", set()),
        (ANN, "system:node:", "", set()),
        (User("system:serviceaccount:ns:", extra=ON_PI), "system:node:pi", "", {"arbitrary-node"}),
        (AGENT, "system:node:pi", "", {"associated-node", "arbitrary-node"}),
        (AGENT, "system:node:pi", "a", set()),
        (AGENT, "system:node:other", "", {"arbitrary-node"}),
        (User("ann", extra=ON_PI), "system:node:pi", "", {"arbitrary-node"}),
    ],
)
def test_constrained_impersonation_needs_both_impersonate_and_impersonate_on_permissions(
    user, name, group, modes
):
    def impersonate_with(rights):
        granted = SimpleNamespace(
            allows=lambda _, access: (access.verb, access.group, access.plural) in rights
        )
        headers = {"impersonate-user": name, "impersonate-group": group}
        try:
            return impersonated_user(user, headers, AuthorizerChain([granted]), action=LIST)
        except Forbidden:
            return None

    for mode, plurals in MODES.items():
        identity = {(f"impersonate:{mode}", "authentication.k8s.io", plural) for plural in plurals}
        action = {(f"impersonate-on:{mode}:list", "", "pods")}
        assert (impersonate_with(identity), impersonate_with(action)) == (None, None)
        found = impersonate_with(identity | action)
        assert bool(found) == (mode in modes)
        assert not found or ("system:nodes" in found.groups) == mode.endswith("node")


def test_constrained_impersonation_needs_the_permission_for_each_group_and_ends_with_the_credential():
    granted = SimpleNamespace(allows=lambda _, access: access.verb != "impersonate" and access.name != "b")
    chain = AuthorizerChain([granted])
    ann = User("ann", expires=100)
    assert impersonated_user(ann, ALL_HEADERS | {"impersonate-group": "a"}, chain, action=LIST).expires == 100
    with pytest.raises(Forbidden):
        impersonated_user(ann, ALL_HEADERS, chain, action=LIST)


@pytest.mark.parametrize("name", ["joe", "system:serviceaccount:ns:sa"])
def test_user_who_is_impersonated_as_unauthenticated_gets_no_implicit_groups(name):
    headers = {"impersonate-user": name, "impersonate-group": "system:unauthenticated"}
    user = impersonated_user(ANN, headers, AuthorizerChain([RecordingAuthorizer()]), action=LIST)
    assert user.groups == ("system:unauthenticated",)
