"""Tests of the limit on the objects that a node creates."""

from types import SimpleNamespace

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS as REQUESTS
from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.node.quota import NodeQuota
from tests.support.fixed_objects import FixedCaches, named


async def test_unfinished_writes_count_against_the_quota_of_their_node_only():
    quota = NodeQuota(FixedCaches((REQUESTS, named("stored", spec={"username": "system:node:pi"}))))

    async def create(node):
        await quota.validate(
            Attributes(verb="create", target=RequestTarget(REQUESTS), obj=named("r"), user=node_user(node))
        )

    for _ in range(7):
        await create("pi")
    with pytest.raises(Forbidden, match="at most 8"):
        await create("pi")
    await create("other")


def pod_creation(user, subresource=""):
    target = RequestTarget(PODS, "a", "web", subresource)
    return Attributes(verb="create", target=target, obj=named("web", "a"), user=user)


async def test_pod_quota_does_not_count_ordinary_pods_evictions_or_abandoned_writes(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 1000)
    monkeypatch.setattr("edgekube.apiserver.node.quota.time", clock)
    quota = NodeQuota(FixedCaches((PODS, named("ordinary", "a", spec={"nodeName": "pi"}))))
    node = node_user("pi")
    for _ in range(32):
        await quota.validate(pod_creation(node))
    with pytest.raises(Forbidden, match="at most 32 mirror pods"):
        await quota.validate(pod_creation(node))
    await quota.validate(pod_creation(node, "eviction"))
    clock.monotonic = lambda: 1061
    await quota.validate(pod_creation(node))


async def test_user_that_is_not_a_node_has_no_quota():
    quota = NodeQuota(FixedCaches())
    for _ in range(33):
        await quota.validate(pod_creation(User("ann")))
