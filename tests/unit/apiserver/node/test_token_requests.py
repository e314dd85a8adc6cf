"""Tests of the ServiceAccount tokens that a node may request."""

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.node.token_requests import check_token
from tests.support.fixed_objects import FixedObjects, changed, named


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"boundObjectRef.kind": "Secret"}, "bound to a pod"),
        ({"boundObjectRef.name": ""}, "bound to a pod"),
        ({"boundObjectRef.uid": ""}, "UID"),
        ({"boundObjectRef.name": "other"}, "running on the node"),
        ({"boundObjectRef.name": "missing"}, "running on the node"),
        ({"audiences": ["vault", "bank"]}, "that the pod mounts"),
        ({"audiences": []}, "that the pod mounts"),
        ({"expirationSeconds": 3601}, "that the pod mounts"),
    ],
)
async def test_node_gets_only_a_token_that_its_pod_mounts(changes, reason):
    volumes = [
        {"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "p", "audience": "vault"}}]}}
    ]
    objects = FixedObjects(
        *(
            (PODS, named(node, "a", spec={"containers": [], "nodeName": node, "volumes": volumes}))
            for node in ("pi", "other")
        )
    )
    spec = {"boundObjectRef": {"kind": "Pod", "name": "pi", "uid": "uid-pi"}, "audiences": ["vault"]}
    await check_token(objects, node_user("pi"), namespace="a", spec=spec)
    with pytest.raises(Forbidden, match=reason):
        await check_token(objects, node_user("pi"), namespace="a", spec=changed(spec, changes))


async def test_only_a_node_must_bind_its_token_to_a_pod():
    await check_token(FixedObjects(), User("ann"), namespace="a", spec={})
    with pytest.raises(Forbidden, match="bound to a pod"):
        await check_token(FixedObjects(), node_user("pi"), namespace="a", spec={})
