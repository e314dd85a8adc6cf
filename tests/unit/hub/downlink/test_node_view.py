"""What nodes hear of each other."""

import msgspec

from edgekube.api.types import core_v1, meta_v1
from edgekube.hub.downlink.node_view import NODES, object_delta
from edgekube.hub.object_refs import ObjectRef


def told(**changes):
    node = core_v1.Node(metadata=meta_v1.ObjectMeta(name="a", **changes.pop("meta", {})), **changes)
    ref = ObjectRef(NODES, "", "a")
    return msgspec.json.decode(object_delta(ref, "1", node).raw, type=core_v1.Node)


def test_a_node_that_is_about_to_go_is_told_of():
    taints = tuple(
        core_v1.Taint(key=key, effect="NoSchedule")
        for key in ("node.kubernetes.io/not-ready", "ToBeDeletedByClusterAutoscaler")
    )
    node = told(
        spec=core_v1.NodeSpec(taints=taints, pod_cidr="10.42.0.0/24"),
        meta={"deletion_timestamp": "2026-01-01T00:00:00Z"},
    )
    assert node.metadata.deletion_timestamp == "2026-01-01T00:00:00Z"
    # Others come and go, and nobody far away needs them.
    assert [taint.key for taint in node.spec.taints] == ["ToBeDeletedByClusterAutoscaler"]
