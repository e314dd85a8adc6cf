"""Tests that a pod starts only when the previous user of its volume or host port has stopped."""

import asyncio

import msgspec
import pytest

from edgekube.api.types import core_v1
from tests.support.kubelet.claims import volume
from tests.support.kubelet.updates import NEW, UpdatingNode, app_pod
from tests.support.tables import cases

pytestmark = pytest.mark.looptime

SLOW_TO_STOP = "fake/stubborn"
PORT = {"container": {"ports": [{"containerPort": 80, "hostPort": 8080}]}}
CLAIM = {"spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "web"}}]}}


@pytest.fixture
async def node(tmp_path):
    node = UpdatingNode(tmp_path / "node")
    node.cache.volumes.set(volume({"hostPath": {"path": str(tmp_path)}}))
    yield node
    await node.stop()


def add_claim(node, mode):
    metadata = {"name": "web", "namespace": "default", "uid": "c1"}
    tree = {"metadata": metadata, "spec": {"volumeName": "pv1", "accessModes": [mode]}}
    node.cache.claims.set(msgspec.convert(tree, core_v1.PersistentVolumeClaim))


@cases(
    "shared, restarts_agent, overlaps",
    {
        "host port": (PORT, False, False),
        "claim": (CLAIM, False, False),
        "claim after a restart of the agent": (CLAIM, True, False),
        "nothing": ({}, False, True),
    },
)
async def test_pod_waits_for_a_removed_pod_that_still_stops(node, shared, restarts_agent, overlaps):
    add_claim(node, "ReadWriteOnce")
    await node.run_pod(app_pod("old", SLOW_TO_STOP, **shared))
    if restarts_agent:
        await node.stop()
    node.cache.pods.replace([])
    if restarts_agent:
        node.start()
    node.put(app_pod("new", NEW, **shared))
    await node.runs_only(NEW, 40)
    assert ({SLOW_TO_STOP, NEW} in node.machine.history) == overlaps


@pytest.mark.parametrize(("mode", "waits"), [("ReadWriteOncePod", True), ("ReadWriteOnce", False)])
async def test_only_an_exclusive_claim_makes_a_pod_wait_for_one_that_is_still_wanted(node, mode, waits):
    add_claim(node, mode)
    await node.run_pod(app_pod("old", SLOW_TO_STOP, **CLAIM))
    node.put(app_pod("new", NEW, **CLAIM))
    await asyncio.sleep(5)
    assert (NEW not in node.machine.running()) == waits
    assert ("WaitingForPod" in node.reporter.reasons()) == waits
