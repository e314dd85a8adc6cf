"""Tests of the permissions that need no role."""

import pytest

from edgekube.api.errors import Forbidden
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain, BuiltInAuthorizer
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.apiserver.base.user import ANONYMOUS, User

USERS = {
    "anonymous": ANONYMOUS,
    "user": User("ann", ("system:authenticated",)),
    "admin": User("root", ("system:masters",)),
}


@pytest.mark.parametrize(
    ("allow", "expected"),
    [
        (Audience.EVERYONE, "anonymous user admin"),
        (Audience.AUTHENTICATED, "user admin"),
        (Audience.ADMINISTRATORS, "admin"),
        (AccessRequest(verb="get", path="/healthz/ping"), "anonymous user admin"),
        (AccessRequest(verb="post", path="/healthz"), "admin"),
        (AccessRequest(verb="get", path="/healthzz"), "admin"),
        (AccessRequest(verb="get", path="/healthz", plural="secrets"), "admin"),
        (AccessRequest(verb="get", path="/apis"), "user admin"),
        (
            AccessRequest(verb="create", group="authentication.k8s.io", plural="selfsubjectreviews"),
            "user admin",
        ),
        (AccessRequest(verb="list", group="authentication.k8s.io", plural="selfsubjectreviews"), "admin"),
        (AccessRequest(verb="create", group="example.com", plural="selfsubjectreviews"), "admin"),
        (AccessRequest(verb="create", group="authentication.k8s.io", plural="tokenreviews"), "admin"),
    ],
)
def test_route_admits_exactly_its_audience(allow, expected):
    route = Route("GET", "/x", handler=None, allow=allow)
    chain = AuthorizerChain([BuiltInAuthorizer()])
    for name, user in USERS.items():
        request = Request(method="GET", path="/x", user=user)
        if name in expected.split():
            route.authorize(request, chain)
        else:
            with pytest.raises(Forbidden, match="cannot"):
                route.authorize(request, chain)
