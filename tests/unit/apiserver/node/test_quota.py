"""Tests of the limit on the objects that a node creates."""

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS as REQUESTS
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.request_info import RequestTarget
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
