"""Tests of the requests that a node's local API allows."""

import pytest

from edgekube.agent.app.local_api.server import ReadMostlyAuthorizer
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User


@pytest.mark.parametrize(
    ("verb", "plural", "subresource", "is_allowed"),
    [
        ("list", "pods", "", True),
        ("create", "pods", "exec", True),
        ("create", "pods", "", False),
        ("patch", "pods", "status", False),
        ("create", "nodes", "exec", False),
        ("get", "secrets", "", False),
    ],
)
def test_local_api_allows_only_reads_and_pod_streams(verb, plural, subresource, is_allowed):
    access = AccessRequest(verb=verb, plural=plural, subresource=subresource)
    assert ReadMostlyAuthorizer().allows(User("root"), access) is is_allowed
