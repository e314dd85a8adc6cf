"""Tests when a node expands a CSI volume, and what it reports. The driver is simulated."""

import math
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import MountRecord
from edgekube.agent.kubelet.volumes.network.expansion import VolumeExpander, needs_expansion
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.net.grpc import RpcError, Status

GIB = 1 << 30
PENDING = {"conditions": [{"type": "FileSystemResizePending", "status": "True"}]}


def claim(capacity="1Gi", mode="ReadWriteOnce", **status):
    tree = {
        "metadata": {"name": "data", "namespace": "shop", "uid": "c1"},
        "spec": {"accessModes": [mode], "resources": {"requests": {"storage": "2Gi"}}},
        "status": {"capacity": {"storage": capacity}, **status},
    }
    return msgspec.convert(tree, core_v1.PersistentVolumeClaim)


def state(name):
    return {"allocatedResourceStatuses": {"storage": name}}


@pytest.mark.parametrize(
    ("found", "volume_gib", "node_gib", "expected"),
    [
        (claim(), 1, 1, False),
        (claim(**PENDING), 1, 1, False),
        (claim(**PENDING), 2, 1, True),
        (claim("2Gi", **PENDING), 2, 2, True),
        (claim(**state("NodeResizePending")), 2, 1, True),
        (claim(**state("ControllerResizeInProgress")), 2, 1, False),
        (claim(**state("NodeResizeInfeasible")), 2, 1, False),
        (claim("2Gi"), 2, 1, False),
        (claim("2Gi", "ReadWriteMany"), 2, 1, True),
        (claim("2Gi", "ReadWriteMany"), 2, 2, False),
    ],
)
def test_node_expands_a_volume_only_after_the_controller_has_enlarged_it(
    found, volume_gib, node_gib, expected
):
    assert needs_expansion(found, volume_bytes=volume_gib * GIB, node_bytes=node_gib * GIB) is expected


@pytest.mark.parametrize(
    ("found", "outcome", "expected"),
    [
        (claim(**PENDING), True, [("", False)]),
        (claim(), False, []),
        (claim(**PENDING), False, [("driver nas does not support expansion on the node", False)]),
        (claim(), RpcError(Status.INTERNAL, "busy"), [("rpc error: code = Internal desc = busy", False)]),
        (claim(), RpcError(Status.OUT_OF_RANGE, "big"), [("rpc error: code = OutOfRange desc = big", True)]),
    ],
)
async def test_result_of_an_expansion_is_reported_and_only_failures_are_retried(
    tmp_path, found, outcome, expected
):
    async def expand(*_arguments, **_keywords):
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    reports = []
    expander = VolumeExpander(SimpleNamespace(expand=expand), lambda _pod, report: reports.append(report))
    context = SimpleNamespace(cache=ClusterCache(), pod=None, now=0.0)
    context.cache.claims.set(found)
    spec = core_v1.PersistentVolumeSpec(capacity={"storage": "2Gi"})
    volume = NetworkVolume("csi", "pv", spec, tmp_path, Key("shop", "data"), read_only=False)
    retry_at = await expander.expand(
        context, volume, record=MountRecord(kind="csi", target="t", server="nas")
    )
    assert [(each.error, each.is_infeasible) for each in reports] == expected
    assert math.isfinite(retry_at) == any(error for error, _ in expected)
