"""Builders of the objects that nodes report to the hub."""

from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1

POD_A = Key("default", "a")
RUNNING = core_v1.PodStatus(
    phase="Running", pod_ip="10.0.0.1", conditions=(core_v1.PodCondition(type="Ready", status="True"),)
)


def node_object(**labels):
    ready = core_v1.NodeCondition(
        type="Ready",
        status="True",
        reason="KubeletReady",
        last_transition_time="2026-01-01T00:00:00Z",
        last_heartbeat_time="2026-01-01T00:00:00Z",
    )
    return core_v1.Node(
        metadata=meta_v1.ObjectMeta(name="n1", labels={"kubernetes.io/hostname": "n1", **labels}),
        status=core_v1.NodeStatus(
            capacity={"cpu": "4"},
            conditions=(ready,),
            addresses=(core_v1.NodeAddress(type="InternalIP", address="10.1.0.1"),),
        ),
    )


async def node_of(world):
    try:
        return await world.client.get(core.NODES, Key("", "n1"))
    except NotFound:
        return None
