"""Tests of the hub's own checks on reports, without the API server's checks behind them."""

import asyncio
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
from tests.support.tasks import running
from tests.support.waiting import until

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


FINAL_STATUS = wire.PodStatusReport("a", "web", "uid-web", b'{"phase": "Succeeded"}')
TERMINATED = wire.PodTerminated("a", "web", "uid-web")
VOLUME_DELETED = wire.VolumeDeleted("pv", "uid-pv")


async def test_pod_report_that_arrives_during_a_write_is_written_next(monkeypatch):
    cluster = FixedObjects((PODS, changed(POD, DELETED)))
    mark_written = Mock()
    writer = PodReportWriter({"pi": cluster.client}.get, cluster.informers(), mark_written)
    write_status = writer._write_status

    async def write_and_receive(*args):
        await write_status(*args)
        writer.enqueue("pi", 2, TERMINATED)

    monkeypatch.setattr(writer, "_write_status", write_and_receive)
    writer.enqueue("pi", 1, FINAL_STATUS)
    for _ in range(2):
        await writer.reconcile(PodKey("pi", "a", "web", "uid-web"))
    assert cluster.written == ["patch pods/web/status", "delete pods/web"]
    assert [call.args for call in mark_written.call_args_list] == [("pi", (1,)), ("pi", (2,))]


@pytest.mark.parametrize(
    ("report", "is_cordoned", "action", "expected"),
    [
        (TERMINATED, True, "Move", []),
        (FINAL_STATUS, True, "Move", ["patch pods/web/status"]),
        (TERMINATED, False, "Move", ["delete pods/web"]),
        (TERMINATED, True, "Restore", ["delete pods/web"]),
        (TERMINATED, True, None, ["delete pods/web"]),
    ],
)
async def test_volume_delays_only_a_deletion_during_a_move_off_a_cordoned_node(
    report, is_cordoned, action, expected
):
    transition = {"action": action, "fromNode": "pi", "toNode": "next"} if action else None
    objects = (
        (PODS, changed(POD, DELETED)),
        (NODES, changed(NODE, {"spec.unschedulable": is_cordoned})),
        (
            LOCAL_VOLUMES,
            named("pv", spec={"claimNamespace": "a", "claimName": "data", "transition": transition}),
        ),
    )
    assert await report_pod(report, *objects) == expected


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([FINAL_STATUS, TERMINATED], ["patch pods/web/status", "delete pods/web"]),
        ([TERMINATED], ["delete pods/web"]),
    ],
)
async def test_pod_with_a_finalizer_gets_its_final_status_before_the_deletion(reports, expected):
    cluster = FixedObjects((PODS, changed(POD, DELETED | {"metadata.finalizers": ["job"]})))
    writer = PodReportWriter({"pi": cluster.client}.get, cluster.informers(), Mock())
    for number, report in enumerate(reports):
        writer.enqueue("pi", number, report)
    await writer.reconcile(PodKey("pi", "a", "web", "uid-web"))
    assert cluster.written == expected


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("writer_class", "report", "late"),
    [
        *((PodReportWriter, TERMINATED, each) for each in (PODS, NODES, LOCAL_VOLUMES)),
        *((VolumeReportWriter, VOLUME_DELETED, each) for each in (PERSISTENT_VOLUMES, NODES, LOCAL_VOLUMES)),
    ],
)
async def test_report_is_not_confirmed_before_the_caches_have_synced(writer_class, report, late):
    informers = FixedObjects().informers()
    mark_written = Mock()
    writer = writer_class(None, informers, mark_written)
    for informer in informers:
        informer.synced.set()
    informers.of(late).synced.clear()
    writer.enqueue("pi", 1, report)
    async with running(writer.controller.run()):
        await asyncio.sleep(1)
        assert not mark_written.called
        informers.of(late).synced.set()
        await until(lambda: mark_written.called)


@pytest.mark.parametrize(
    ("writer_class", "report", "key"),
    [
        (PodReportWriter, TERMINATED, PodKey("pi", "a", "web", "uid-web")),
        (VolumeReportWriter, VOLUME_DELETED, ("pi", "pv", "uid-pv")),
    ],
)
async def test_repeated_and_confirmed_reports_do_not_use_up_the_limit(monkeypatch, writer_class, report, key):
    monkeypatch.setattr(f"{writer_class.__module__}.MAX_PENDING_PER_NODE", 1)
    confirmed = []
    writer = writer_class(None, FixedObjects((NODES, NODE)).informers(), lambda _, ids: confirmed.extend(ids))
    for report_ids in ([1, 2], [], [3]):
        for report_id in report_ids:
            writer.enqueue("pi", report_id, report)
        await writer.reconcile(key)
    assert confirmed == [1, 2, 3]


async def test_stale_deletion_report_about_a_volume_in_use_is_confirmed_without_a_write():
    local_volume = named("pv", spec={"placements": [{"node": "pi", "path": "/v", "role": "Primary"}]})
    cluster = FixedObjects((PERSISTENT_VOLUMES, named("pv")), (LOCAL_VOLUMES, local_volume), (NODES, NODE))
    mark_written = Mock()
    writer = VolumeReportWriter(cluster.client, cluster.informers(), mark_written)
    writer.enqueue("pi", 1, wire.VolumeDeleted("pv", "predecessor"))
    await writer.reconcile(("pi", "pv", "predecessor"))
    mark_written.assert_called_once_with("pi", [1])
    assert not cluster.written
