"""Test how LocalVolumes reach nodes, and how the reports of nodes reach their status."""

import asyncio
import time
from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.edge.copy_evidence import copy_id
from edgekube.api.edge.local_volumes import LocalVolume, StandbyCopy
from edgekube.api.errors import Conflict
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.lib.clock import format_time, parse_time
from edgekube.protocol.wire import LocalVolumeReport
from edgekube.server.hub.uplink import local_volume_reports
from edgekube.server.hub.uplink.local_volume_reports import MAX_EPOCH, plan_status
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.tasks import running
from tests.support.waiting import until

NOW = parse_time("2026-01-31T12:00:00Z")
PLACEMENTS = [
    {"node": "n1", "path": "/data/pv1_a_b", "role": "Primary"},
    {"node": "n3", "path": "/data/pv1_a_b", "role": "Standby"},
]
SPEC = {"epoch": 2, "placements": PLACEMENTS}
VOLUME = msgspec.convert({"metadata": {"name": "pv1", "uid": "u1"}, "spec": SPEC}, LocalVolume)


def report(*, uid="u1", role="Primary", sent_at=NOW, **fields):
    status = msgspec.json.encode({"node": "n1", "epoch": 2, "state": "Ready", **fields})
    return LocalVolumeReport("pv1", uid, role, status, sent_at)


@pytest.mark.parametrize(
    ("node", "fields"),
    [
        ("n2", {}),
        ("n3", {}),
        ("n1", {"uid": "u0"}),
        ("n1", {"epoch": 1}),
        ("n1", {"usedBytes": -1}),
        ("n1", {"usedBytes": 1 << 61}),
        ("n1", {"sent_at": float("nan")}),
        ("n1", {"epoch": 1 << 62}),
        ("n1", {"promise": "x" * 65}),
    ],
)
def test_report_that_does_not_match_the_spec_is_ignored(node, fields):
    assert plan_status(VOLUME, node, report=report(**fields), now=NOW) == VOLUME
    assert plan_status(VOLUME, "n1", report=report(), now=NOW) != VOLUME


def test_standby_cannot_report_for_the_primary():
    volume = plan_status(VOLUME, "n1", report=report(), now=NOW)
    forged = report(role="Standby", state="Missing", standbys=[{"node": "n3"}])
    entries = plan_status(volume, "n3", report=forged, now=NOW).status.nodes
    assert [(each.node, each.state, each.standbys) for each in entries] == [
        ("n1", "Ready", ()),
        ("n3", "Missing", ()),
    ]


def test_time_of_a_copy_is_converted_and_survives_the_loss_of_the_primary_disk():
    copy = {"node": "n3", "time": "2020-05-05T08:00:00Z", "isCurrent": True}
    first = report(standbys=[copy], sent_at=parse_time("2020-05-05T08:03:00Z"))
    volume = plan_status(VOLUME, "n1", report=first, now=NOW)
    volume = plan_status(volume, "n1", report=report(state="Missing"), now=NOW)
    assert volume.status.nodes[0].standbys == (StandbyCopy(node="n3", time="2026-01-31T11:57:00Z"),)


async def test_only_a_node_with_a_role_receives_the_volume_and_its_report_is_stored(cluster):
    created = await cluster.client.create(LOCAL_VOLUMES, {"metadata": {"name": "pv1"}, "spec": SPEC})
    key = Key("", "pv1")
    async with cluster.hub_running(), cluster.node_running() as link, cluster.node_running("n2") as other:
        await until(lambda: link.cache.local_volumes.get(key) and cluster.settled("n1", "n2"))
        assert not list(other.cache.local_volumes)
        link.reporter.local_volume_status(report(uid=created.metadata.uid))
        await until(lambda: not link.unconfirmed)
        assert (await cluster.client.get(LOCAL_VOLUMES, key)).status.nodes[0].state == "Ready"
        await cluster.client.patch(LOCAL_VOLUMES, key, {"spec": {"placements": PLACEMENTS[1:]}})
        await until(lambda: not list(link.cache.local_volumes))


@pytest.mark.parametrize(("state", "expected"), [("Ready", "2026-01-31T11:00:00Z"), ("Pending", "")])
def test_time_of_a_copy_survives_a_restart_of_the_primary_unless_the_copy_is_lost(state, expected):
    first = report(standbys=[{"node": "n3", "time": "2026-01-31T11:00:00Z"}])
    volume = plan_status(VOLUME, "n1", report=first, now=NOW)
    volume = plan_status(volume, "n3", report=report(role="Standby", state=state), now=NOW)
    volume = plan_status(volume, "n1", report=report(standbys=[{"node": "n3", "error": "failed"}]), now=NOW)
    assert volume.status.nodes[0].standbys == (StandbyCopy(node="n3", time=expected, error="failed"),)


def test_volume_can_be_recovered_after_a_stolen_primary_has_raised_its_epoch_to_the_limit():
    epoch = MAX_EPOCH + 1
    volume = msgspec.structs.replace(VOLUME, spec=msgspec.structs.replace(VOLUME.spec, epoch=epoch))
    assert plan_status(volume, "n1", report=report(epoch=epoch), now=NOW).status.nodes
    assert not plan_status(volume, "n1", report=report(epoch=epoch + 1), now=NOW).status.nodes


def test_primary_can_report_only_past_copies_of_this_epoch_on_its_standbys():
    copies = [{"node": name, "time": "2099-01-01T00:00:00Z"} for name in ("n1", "n2", "n3")]
    volume = plan_status(VOLUME, "n1", report=report(standbys=copies), now=NOW)
    assert volume.status.nodes[0].standbys == (StandbyCopy(node="n3", time="2026-01-31T12:00:00Z"),)
    assert plan_status(volume, "n1", report=report(epoch=3), now=NOW).status.nodes[0].standbys == ()


@pytest.mark.parametrize(("node", "role", "is_stored"), [("n1", "Primary", True), ("n3", "Standby", False)])
def test_only_the_primary_can_report_a_backup(node, role, is_stored):
    sent = report(role=role, backup={"request": "now", "state": "Succeeded"})
    assert bool(plan_status(VOLUME, node, report=sent, now=NOW).status.nodes[0].backup) is is_stored


def report_writer(confirm):
    informers = offline_context({LOCAL_VOLUMES: [VOLUME]}).informers
    return local_volume_reports.LocalVolumeReportWriter(
        None, informers, mark_written=confirm, clock=lambda: NOW
    )


async def test_report_is_confirmed_only_after_it_was_stored(monkeypatch):
    update = record_writes(monkeypatch, local_volume_reports).update
    writer = report_writer(confirm := Mock())
    writer.enqueue("n1", (1, 1), report())
    update.side_effect = Conflict("changed")
    with pytest.raises(Conflict):
        await writer.reconcile(("n1", "pv1"))
    update.side_effect = lambda *_, **_options: writer.enqueue("n1", (1, 2), report(state="Missing"))
    await writer.reconcile(("n1", "pv1"))
    confirm.assert_not_called()
    update.side_effect = None
    await writer.reconcile(("n1", "pv1"))
    assert (update.call_args.args[0].status.nodes[0].state, confirm.call_count) == ("Missing", 1)


@pytest.mark.parametrize(
    ("others", "length", "is_stored"), [(499, 100, True), (500, 100, False), (0, 40_000, False)]
)
async def test_number_and_size_of_the_reports_of_a_node_are_limited(monkeypatch, others, length, is_stored):
    update = record_writes(monkeypatch, local_volume_reports).update
    writer = report_writer(Mock())
    for number in range(others):
        writer.enqueue("n1", (1, number), msgspec.structs.replace(report(), name=str(number)))
    writer.enqueue("n1", (1, others), report(message="x" * length))
    await writer.reconcile(("n1", "pv1"))
    assert update.called is is_stored
    await writer.reconcile(("n1", "0"))
    writer.enqueue("n1", (2, 0), report(state="Missing"))
    await writer.reconcile(("n1", "pv1"))
    assert update.call_args.args[0].status.nodes[0].state == "Missing"


async def test_confirmation_corrects_the_time_from_a_clock_that_was_set_back(cluster):
    created = await cluster.client.create(LOCAL_VOLUMES, {"metadata": {"name": "pv1"}, "spec": SPEC})
    key = Key("", "pv1")
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: link.cache.local_volumes.get(key) and cluster.settled("n1"))
        link.reporter.confirm_copy(copy_id(created, "n3"), asyncio.get_running_loop().time() - 86400)
        copy = {"node": "n3", "time": format_time(time.time())}
        link.reporter.local_volume_status(report(uid=created.metadata.uid, standbys=[copy]))
        await until(lambda: not link.unconfirmed)
        (stored,) = (await cluster.client.get(LOCAL_VOLUMES, key)).status.nodes[0].standbys
        assert parse_time(stored.time) < parse_time(copy["time"]) - 80000


@pytest.mark.parametrize(("fields", "expected"), [({"usedBytes": 9}, 9), ({}, 5)])
def test_size_is_the_last_one_that_the_primary_has_reported(fields, expected):
    volume = plan_status(VOLUME, "n1", report=report(usedBytes=5), now=NOW)
    assert plan_status(volume, "n1", report=report(**fields), now=NOW).status.nodes[0].used_bytes == expected


@pytest.mark.parametrize(("lag", "confirmed_age", "age"), [(5, 0, 5), (86400, 3600, 3600)])
def test_delayed_report_or_slow_clock_does_not_make_a_copy_newer(lag, confirmed_age, age):
    sent = report(standbys=[{"node": "n3", "time": format_time(NOW - lag)}], sent_at=NOW - lag)
    volume = plan_status(VOLUME, "n1", report=sent, now=NOW, copy_ages=lambda _: {"n3": confirmed_age})
    assert parse_time(volume.status.nodes[0].standbys[0].time) == NOW - age


async def test_replaced_oversized_and_obsolete_reports_are_confirmed(monkeypatch):
    record_writes(monkeypatch, local_volume_reports)
    monkeypatch.setattr(local_volume_reports, "MAX_PENDING_PER_NODE", 2)
    confirmed = set()
    writer = report_writer(lambda _node, ids: confirmed.update(ids))
    obsolete = msgspec.structs.replace(report(), name="deleted")
    for number, body in enumerate([report(), report(), report(message="x" * 40_000), obsolete]):
        writer.enqueue("n1", (1, number), body)
    await writer.reconcile(("n1", "pv1"))
    await writer.reconcile(("n1", "deleted"))
    assert confirmed == {(1, number) for number in range(4)}


@pytest.mark.looptime
async def test_report_is_not_lost_while_the_volumes_are_being_listed(monkeypatch):
    update = record_writes(monkeypatch, local_volume_reports).update
    informers = offline_context({}).informers
    writer = local_volume_reports.LocalVolumeReportWriter(
        None, informers, mark_written=Mock(), clock=lambda: NOW
    )
    writer.enqueue("n1", (1, 1), report())
    async with running(writer.controller.run()):
        await asyncio.sleep(1)
        informers.of(LOCAL_VOLUMES).set(VOLUME)
        informers.of(LOCAL_VOLUMES).synced.set()
        await asyncio.sleep(1)
    update.assert_called_once()
