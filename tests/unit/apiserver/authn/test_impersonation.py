"""Who may act as whom, and what that makes of them."""

from types import SimpleNamespace

import pytest

from edgekube.api.errors import Forbidden, InternalError
from edgekube.apiserver.authn.impersonation import impersonated_user, is_impersonating
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import User

ANN = User("ann", ("system:authenticated",))
LIST = AccessRequest(verb="list", plural="pods", namespace="default")


class Asked:
    """An authorizer that allows `impersonate` on all but some resources, and remembers what it was asked."""

    def __init__(self, *refused):
        self.refused = refused
        self.seen = []

    def allows(self, user, access):
        if access.verb != "impersonate":
            return None
        resource = f"{access.plural}/{access.subresource}" if access.subresource else access.plural
        self.seen.append((access.verb, access.group, resource, access.namespace, access.name))
        return resource not in self.refused


FULL = {
    "impersonate-user": "joe",
    "impersonate-group": "a\nb",
    "impersonate-uid": "7",
    "impersonate-extra-example.com%2fteam": "x\ny",
}


def test_each_part_needs_its_right():
    asked = Asked()
    user = impersonated_user(ANN, FULL, AuthorizerChain([asked]), action=LIST)
    assert user == User("joe", ("a", "b", "system:authenticated"), "7", {"example.com/team": ("x", "y")})
    reviews = "authentication.k8s.io"
    assert asked.seen == [
        ("impersonate", "", "users", "", "joe"),
        ("impersonate", "", "groups", "", "a"),
        ("impersonate", "", "groups", "", "b"),
        ("impersonate", reviews, "uids", "", "7"),
        ("impersonate", reviews, "userextras/example.com/team", "", "x"),
        ("impersonate", reviews, "userextras/example.com/team", "", "y"),
    ]


@pytest.mark.parametrize("refused", ["users", "groups", "uids", "userextras/example.com/team"])
def test_one_missing_right_refuses_it_all(refused):
    with pytest.raises(Forbidden):
        impersonated_user(ANN, FULL, AuthorizerChain([Asked(refused)]), action=LIST)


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
def test_groups_that_come_by_themselves(name, groups, needs):
    asked = Asked()
    assert (
        impersonated_user(ANN, {"impersonate-user": name}, AuthorizerChain([asked]), action=LIST).groups
        == groups
    )
    assert asked.seen == [needs]


@pytest.mark.parametrize("header", ["impersonate-group", "impersonate-uid", "impersonate-extra-x"])
def test_a_user_must_be_named(header):
    assert is_impersonating({header: "x"})
    with pytest.raises(InternalError, match="without impersonating a user"):
        impersonated_user(ANN, {header: "x"}, AuthorizerChain([Asked()]), action=LIST)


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
        (AGENT, "system:node:pi", "", {"associated-node", "arbitrary-node"}),
        (AGENT, "system:node:pi", "a", set()),
        (AGENT, "system:node:other", "", {"arbitrary-node"}),
        (User("ann", extra=ON_PI), "system:node:pi", "", {"arbitrary-node"}),
    ],
)
def test_a_constrained_mode_is_for_its_own_identities_and_needs_both_rights(user, name, group, modes):
    def acting(rights):
        granted = SimpleNamespace(allows=lambda _, asked: (asked.verb, asked.group, asked.plural) in rights)
        headers = {"impersonate-user": name, "impersonate-group": group}
        try:
            return impersonated_user(user, headers, AuthorizerChain([granted]), action=LIST)
        except Forbidden:
            return None

    for mode, plurals in MODES.items():
        identity = {(f"impersonate:{mode}", "authentication.k8s.io", plural) for plural in plurals}
        action = {(f"impersonate-on:{mode}:list", "", "pods")}
        assert (acting(identity), acting(action)) == (None, None)
        found = acting(identity | action)
        assert bool(found) == (mode in modes)
        assert not found or ("system:nodes" in found.groups) == mode.endswith("node")
