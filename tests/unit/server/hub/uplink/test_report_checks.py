"""Tests of the hub's own checks on reports, without the API server's checks behind them."""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.protocol import wire
from edgekube.server.hub.uplink.claim_reports import ClaimReportWriter
from edgekube.server.hub.uplink.event_reports import EventReportWriter
from edgekube.server.hub.uplink.local_volume_reports import LocalVolumeReportWriter
from edgekube.server.hub.uplink.mirror_pods import MirrorPodWriter
from edgekube.server.hub.uplink.node_reports import NodeReportWriter
from edgekube.server.hub.uplink.pod_reports import PodKey, PodReportWriter
from edgekube.server.hub.uplink.volume_reports import VolumeReportWriter
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named

NODE = changed(named("pi"), {"metadata.labels.kubernetes.io/hostname": "pi"})
POD = named(
    "web",
    "a",
    spec={
        "containers": [],
        "nodeName": "pi",
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
    },
)


async def report_pod(report, *objects):
    cluster = FixedObjects(*objects)
    writer = PodReportWriter({"pi": cluster.client, "other": cluster.client}.get, cluster.informers(), Mock())
    writer.enqueue("pi", 1, report)
    await writer.reconcile(PodKey("pi", "a", "web", "uid-web"))
    return cluster.written


@pytest.mark.parametrize(
    ("changes", "after_status", "after_termination"),
    [
        ({}, True, False),
        (DELETED, True, True),
        (DELETED | {"spec.nodeName": "other"}, False, False),
        (DELETED | {"metadata.uid": "successor"}, False, False),
    ],
)
async def test_node_updates_only_its_pod_and_completes_only_a_requested_deletion(
    changes, after_status, after_termination
):
    pod = (PODS, changed(POD, changes))
    status = wire.PodStatusReport("a", "web", "uid-web", b'{"phase": "Running"}')
    assert await report_pod(status, pod) == ["patch pods/web/status"] * after_status
    assert (
        await report_pod(wire.PodTerminated("a", "web", "uid-web"), pod)
        == ["delete pods/web"] * after_termination
    )


@pytest.mark.parametrize(("source", "expected"), [("pi", []), ("other", ["delete pods/web"])])
async def test_drain_waits_until_the_volume_of_a_pod_has_left_the_node(source, expected):
    spec = {
        "claimNamespace": "a",
        "claimName": "data",
        "transition": {"action": "Move", "fromNode": source, "toNode": "next"},
    }
    objects = (
        (PODS, changed(POD, DELETED)),
        (NODES, changed(NODE, {"spec.unschedulable": True})),
        (LOCAL_VOLUMES, named("pv", spec=spec)),
    )
    assert await report_pod(wire.PodTerminated("a", "web", "uid-web"), *objects) == expected


@pytest.mark.parametrize(
    ("node", "changes", "is_released"),
    [
        ("pi", DELETED, True),
        ("pi", {}, False),
        ("pi", DELETED | {"metadata.uid": "successor"}, False),
        ("other", DELETED, False),
        ("removed", DELETED, False),
    ],
)
async def test_only_the_node_with_the_data_releases_a_deleted_volume(node, changes, is_released):
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["pi"]}]}
    volume = named("pv", spec={"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}})
    volume = changed(volume, {"metadata.finalizers": ["edgekube.io/local-path", "kept"]} | changes)
    cluster = FixedObjects((PERSISTENT_VOLUMES, volume), (NODES, NODE), (NODES, named("other")))
    writer = VolumeReportWriter(cluster.client, cluster.informers(), Mock())
    writer.enqueue(node, 1, wire.VolumeDeleted("pv", "uid-pv"))
    await writer.reconcile((node, "pv", "uid-pv"))
    assert [write.body["metadata"]["finalizers"] for write in cluster.writes] == [["kept"]] * is_released


async def test_node_report_is_written_to_the_sender_with_its_rights_and_cannot_change_a_taint():
    taint = {"key": "reserved", "value": "owner", "effect": "NoSchedule"}
    node = changed(NODE, {"spec.taints": [taint]})
    as_hub = FixedObjects((NODES, node))
    as_node = FixedObjects((NODES, node))
    writer = NodeReportWriter(
        as_hub.client, as_hub.informers(), Mock(), Mock(), clients={"pi": as_node.client}.get
    )
    report = named("other", spec={"taints": [taint | {"value": "node"}]}, status={"phase": "Running"})
    await writer._write(msgspec.convert(node, NODES.type), msgspec.convert(report, NODES.type))
    assert [write.body["spec"] for write in as_hub.writes] == [{"taints": [taint]}]
    assert as_node.written == ["patch nodes/pi", "patch nodes/pi/status"]
    assert {write.body["metadata"]["uid"] for write in as_node.writes} == {"uid-pi"}


async def test_each_kind_of_waiting_report_is_limited_for_each_node():
    informers = FixedObjects().informers()
    options = {"mark_written": Mock(), "clock": float}
    cases = (
        (PodReportWriter(None, informers, None), 2000, lambda name: wire.PodTerminated("a", name, "")),
        (VolumeReportWriter(None, informers, None), 500, lambda name: wire.VolumeDeleted(name, "")),
        (
            MirrorPodWriter(None, informers, None),
            500,
            lambda name: wire.MirrorPod(msgspec.json.encode(POD | named(name))),
        ),
        (
            ClaimReportWriter(None, informers, **options),
            500,
            lambda name: wire.ClaimExpansion("a", name, name, 1),
        ),
        (
            LocalVolumeReportWriter(None, informers, **options),
            500,
            lambda name: wire.LocalVolumeReport(name, "", "", b""),
        ),
        (
            EventReportWriter(None, None),
            500,
            lambda name: wire.EventReport("v1/pods", "a", name, name, "", "Warning", "", "", 1, "", ""),
        ),
    )
    for writer, limit, report in cases:
        for number in range(limit + 5):
            writer.enqueue("pi", number, report(str(number)))
        writer.enqueue("other", 1, report("0"))
        assert len(writer._pending) == limit + 1, writer


async def test_drain_does_not_wait_for_a_pod_without_volumes():
    pod = (PODS, changed(POD, DELETED | {"spec.volumes": []}))
    node = (NODES, changed(NODE, {"spec.unschedulable": True}))
    assert await report_pod(wire.PodTerminated("a", "web", "uid-web"), pod, node) == ["delete pods/web"]


async def test_written_pod_report_is_forgotten():
    cluster = FixedObjects((PODS, POD))
    mark_written = Mock()
    writer = PodReportWriter({"pi": cluster.client}.get, cluster.informers(), mark_written)
    writer.enqueue("pi", 1, wire.PodStatusReport("a", "web", "uid-web", b'{"phase": "Running"}'))
    for _ in range(2):
        await writer.reconcile(PodKey("pi", "a", "web", "uid-web"))
    mark_written.assert_called_once_with("pi", (1,))
