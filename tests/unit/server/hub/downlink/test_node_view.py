"""Tests for the fields of objects that the hub sends to nodes."""

import msgspec

from edgekube.api.types import core_v1, meta_v1
from edgekube.server.hub.downlink.node_view import NODES, object_delta
from edgekube.server.hub.object_refs import ObjectRef


def node_view(**changes):
    node = core_v1.Node(metadata=meta_v1.ObjectMeta(name="a", **changes.pop("meta", {})), **changes)
    ref = ObjectRef(NODES, "", "a")
    return msgspec.json.decode(object_delta(ref, "1", node).raw, type=core_v1.Node)


def test_node_object_sent_to_agents_keeps_its_deletion_timestamp_and_omits_non_autoscaler_taints():
    taints = tuple(
        core_v1.Taint(key=key, effect="NoSchedule")
        for key in ("node.kubernetes.io/not-ready", "ToBeDeletedByClusterAutoscaler")
    )
    node = node_view(
        spec=core_v1.NodeSpec(taints=taints, pod_cidr="10.42.0.0/24"),
        meta={"deletion_timestamp": "2026-01-01T00:00:00Z"},
    )
    assert node.metadata.deletion_timestamp == "2026-01-01T00:00:00Z"
    # Other taints change often, and other nodes do not need them.
    assert [taint.key for taint in node.spec.taints] == ["ToBeDeletedByClusterAutoscaler"]
