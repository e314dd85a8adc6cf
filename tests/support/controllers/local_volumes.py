"""Builds the input of the LocalVolume controller's decisions, for a cluster with the nodes a, b and c."""

import msgspec

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.volumes.local_path_provisioner import new_volume
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState
from tests.support.controllers.placement import ALLOCATABLE, placement_of
from tests.support.pods import build_pod

TIME = "2026-01-01T00:00:00Z"
OFFLINE = {"ready": False}
WRITTEN_OFF = {"ready": False, "taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}
CLAIM = core_v1.PersistentVolumeClaim(
    metadata=meta_v1.ObjectMeta(name="db", namespace="shop", uid="1"),
    spec=core_v1.PersistentVolumeClaimSpec(volume_name="pvc-1"),
)


def node(name, *, ready=True, labels=(("edgekube.io/fencing", "process"),), path="/ssd", handlers=(), **spec):
    tree = {
        "metadata": {"name": name, "labels": dict(labels), "annotations": {"edgekube.io/storage-path": path}},
        "spec": spec,
        "status": {
            "allocatable": ALLOCATABLE,
            "runtimeHandlers": [{"name": each} for each in handlers],
            "conditions": [{"type": "Ready", "status": "True" if ready else "Unknown"}],
        },
    }
    return msgspec.convert(tree, core_v1.Node)


def pod(node="a", *, lease=0, phase="Running", is_deleted=False, annotations=(), **spec):
    """Return a pod that uses the volume. With a `lease` in seconds, it stops when its node is offline."""
    annotations = dict(annotations)
    if lease:
        annotations["edgekube.io/when-offline"] = "stop"
        spec["tolerations"] = [{"operator": "Exists", "tolerationSeconds": lease}]
    spec |= {"nodeName": node, "volumes": [{"name": "db", "persistentVolumeClaim": {"claimName": "db"}}]}
    deletion = {"deletion_timestamp": TIME} if is_deleted else {}
    return build_pod(
        "db", spec, status={"phase": phase}, namespace="shop", uid="db", annotations=annotations, **deletion
    )


def storage_class(**fields):
    tree = {"metadata": {"name": "copied"}, "provisioner": "edgekube.io/local-path", **fields}
    return msgspec.convert(tree, storage_v1.StorageClass)


def persistent_volume():
    return new_volume(CLAIM, storage_class(), node("a"))


def volume(*, roles=(), reports=(), copy=(), **spec):
    """Return a healthy volume in epoch 5 with the primary a and the standby b. The arguments are changes."""
    roles = {"a": "Primary", "b": "Standby"} | dict(roles)
    nodes = {
        name: {"node": name, "epoch": 5, "state": "Ready"} | dict(reports).get(name, {}) for name in roles
    }
    nodes["a"].setdefault("standbys", [{"node": "b", "time": TIME} | dict(copy)])
    placements = [{"node": name, "role": role, "path": "/ssd/pvc-1_shop_db"} for name, role in roles.items()]
    defaults = {
        "claimNamespace": "shop",
        "claimName": "db",
        "epoch": 5,
        "copies": 2,
        "isProtected": spec.get("copies", 2) > 1,
        "copyIntervalSeconds": 60,
    }
    tree = {
        "metadata": {"name": "pvc-1", "resourceVersion": "20"},
        "spec": defaults | {"placements": placements} | spec,
        "status": {"nodes": list(nodes.values())},
    }
    return msgspec.convert(tree, LocalVolume)


def confirmed_at(now):
    """Return the ages of the copies at `now`, if the primary has not checked them since it made them."""
    return lambda volume: {
        copy.node: now - parse_time(copy.time)
        for each in volume.status.nodes
        for copy in each.standbys
        if copy.time
    }


def state(current=None, *, a=(), b=(), c=(), other_pods=(), **fields):
    """Return the state ten minutes after the last copy. `a`, `b` and `c` are the settings of the nodes.

    An offline primary was lost one minute after that copy.
    """
    nodes = {"a": node("a", **dict(a)), "b": node("b", **dict(b)), "c": node("c", **dict(c))}
    return VolumeState(
        volume=current or volume(),
        nodes=nodes,
        placement=placement_of(nodes.values(), other_pods),
        now=parse_time(TIME) + 600,
        **{"persistent": None, "copy_ages": confirmed_at(parse_time(TIME) + 600), "offline_seconds": 540}
        | fields,
    )


def roles_in(spec):
    return {each.node: each.role for each in spec.placements}
