"""Test how LocalVolumes reach nodes, and how the reports of nodes reach their status."""

import msgspec
import pytest

from edgekube.api.edge.local_volumes import LocalVolume, StandbyCopy
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.lib.clock import parse_time
from edgekube.protocol.wire import LocalVolumeReport
from edgekube.server.hub.uplink.local_volume_reports import MAX_EPOCH, plan_status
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
    [("n2", {}), ("n3", {}), ("n1", {"uid": "u0"}), ("n1", {"epoch": 1}), ("n1", {"epoch": 1 << 62})],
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
