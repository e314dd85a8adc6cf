"""Tests a primary that boots without the server, with real workers for it and for its two standbys."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures, VolumeTask
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.offline_start import Boot
from edgekube.agent.kubelet.local_volumes.standby.promises import give_promise, standbys_of
from edgekube.agent.kubelet.local_volumes.worker import VolumeWorker
from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    VolumeFencing,
    VolumePlacement,
    VolumeReview,
    VolumeSource,
    placement_of,
)
from edgekube.api.types import meta_v1
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.problems import Problems
from tests.support.disk_operations import record_disk_operations
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

ROLES = {"a": "Primary", "b": "Standby", "c": "Standby"}
FAILOVER = {"roles": {"a": "Retired", "b": "Primary"}, "epoch": 2, "source": VolumeSource(type="Standby")}
OBSTACLES = [
    ({"handover": "7"}, "is moving"),
    ({"fencing": VolumeFencing(lease_seconds=30)}, "stop when offline"),
]


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.workers = {}
        self.problems = Problems()
        self.has_server = False
        self.copy = AsyncMock(side_effect=self._copy)
        self.users = Mock(stop=AsyncMock())

    async def _copy(self, _handle):
        await asyncio.Event().wait()

    async def _request(self, volume, node, *, boot_id):
        if node not in self.workers:
            raise ConnectionRefusedError("it is off")
        await give_promise(self.workers[node].handle, boot_id, standbys=standbys_of(volume.spec))

    @asynccontextmanager
    async def node(self, name, *, boot="first", roles=ROLES, seconds=20, **fields):
        placements = tuple(
            VolumePlacement(node=node, role=role, path=str(self.folder / node / "pv"))
            for node, role in roles.items()
        )
        spec = LocalVolumeSpec(claim_namespace="shop", claim_name="db", placements=placements, **fields)
        volume = LocalVolume(metadata=meta_v1.ObjectMeta(name="pv"), spec=spec)
        handle = NodeVolume(
            volume, placement_of(volume, name), users=self.users, send=Mock(), confirm_copy=Mock()
        )
        if name == "a" and not handle.private_dir.exists():
            handle.directory.mkdir(parents=True)
            handle.disk.adopt(1)
        self.workers[name] = VolumeWorker(
            handle,
            users=self.users,
            features=VolumeFeatures(
                tasks=(VolumeTask(name="copy", role="Primary", run=self.copy),),
                sources={"Standby": AsyncMock(side_effect=lambda _handle, scratch: scratch)},
                request_promise=self._request,
            ),
            boot=Boot(id=boot, run_dir=self.folder / name / "run", has_synchronized=lambda: self.has_server),
            conversion_retries=FairQueue(),
            is_handed_over=False,
        )
        async with running(self.workers[name].run()):
            await asyncio.sleep(seconds)
            yield self.workers[name]
        del self.workers[name]

    @property
    def reasons(self):
        return [each.reason for each in self.problems.current]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    async def run_inline(_self, _key, work, **_options):
        await asyncio.sleep(0)
        return work()

    cluster = Cluster(tmp_path)
    # Virtual time does not wait for threads.
    monkeypatch.setattr("edgekube.lib.aio.DaemonThreads.run", run_inline)
    record_disk_operations(monkeypatch)
    monkeypatch.setattr(f"{Boot.__module__}.current_problems", lambda: cluster.problems)
    monkeypatch.setattr("edgekube.cli.volume.force_start.need_root", Mock())
    settings = Mock(values={"run-dir": tmp_path / "a/run"})
    monkeypatch.setattr("edgekube.install.settings.in_effect", lambda: settings)
    return cluster


async def force_start(*arguments):
    run(["volume", "force-start", *arguments])
    await asyncio.sleep(2)


async def test_pods_and_copies_start_only_after_every_standby_has_promised(cluster):
    async with cluster.node("b"), cluster.node("a") as primary:
        assert "standby node c has not confirmed" in primary.refusal()
        assert cluster.problems.current[0].command in primary.refusal()
        assert not cluster.copy.called
        async with cluster.node("c") as standby:
            assert standby.handle.status.promise == "first"
        await asyncio.sleep(70)
        assert (primary.refusal(), cluster.copy.called, cluster.reasons) == ("", True, [])


@pytest.mark.parametrize(
    ("change", "may_start"), [({}, True), ({"boot": "next"}, False), ({"handover": "7"}, False)]
)
async def test_permission_survives_only_a_restart_of_the_agent(cluster, change, may_start):
    async with cluster.node("b"), cluster.node("c"), cluster.node("a") as primary:
        assert primary.refusal() == ""
    async with cluster.node("a", **change) as primary:
        assert (primary.refusal() == "") == may_start


@pytest.mark.parametrize(("fields", "reason"), OBSTACLES)
async def test_primary_requests_no_promise_if_its_own_record_forbids_it(cluster, fields, reason):
    async with cluster.node("b") as standby, cluster.node("c"), cluster.node("a", **fields) as primary:
        assert reason in primary.refusal()
        assert standby.handle.status.promise == ""


@pytest.mark.parametrize(("fields", "reason"), [*OBSTACLES, ({"roles": ROLES | {"d": "Standby"}}, "node d")])
async def test_standby_with_a_newer_record_refuses(cluster, fields, reason):
    async with cluster.node("b", **fields), cluster.node("c"), cluster.node("a") as primary:
        assert reason in primary.refusal()


async def test_standby_refuses_a_promotion_until_its_promise_for_the_latest_boot_is_released(cluster):
    for boot in ("first", "second"):
        async with cluster.node("b"), cluster.node("a", boot=boot):
            pass
    async with cluster.node("b", boot="next", released_promises=("first",), **FAILOVER) as standby:
        handle = standby.handle
        assert "previous primary has booted" in standby.refusal()
        assert (handle.status.promise, handle.directory.exists()) == ("second", False)
        standby.update(
            replace(handle.volume, spec=replace(handle.volume.spec, released_promises=("second",)))
        )
        await asyncio.sleep(1)
        assert (standby.refusal(), handle.status.promise) == ("", "")


async def test_override_needs_a_confirmation_and_still_obtains_promises(cluster):
    async with cluster.node("a") as primary:
        with pytest.raises(UsageError, match=r"shop/db.*runs twice"):
            await force_start()
        for selection in (["other"], ["db", "-n", "other"]):
            with pytest.raises(UsageError, match="no selected volume"):
                await force_start(*selection, "--yes")
        await asyncio.sleep(2)
        assert cluster.reasons == ["VolumeRoleUnconfirmed"]
        await force_start("db", "-n", "shop", "--yes")
        assert (primary.refusal(), cluster.reasons) == ("", [])
        async with cluster.node("c") as standby:
            assert standby.handle.status.promise == "first"


async def test_override_suspends_an_interrupted_move_until_the_server_is_back(cluster):
    async with cluster.node("a", handover="7") as primary:
        await force_start("--yes")
        assert (primary.refusal(), primary.handle.status.handover) == ("", "")
        cluster.has_server = True
        await primary.check()
        assert "is moving" in primary.refusal()
        assert primary.handle.status.handover == "7"


@pytest.mark.parametrize(("was_accepted", "reasons"), [(False, ["VolumeDiverged"]), (True, [])])
async def test_data_of_an_override_is_kept_and_reported_if_the_volume_has_left(
    cluster, was_accepted, reasons
):
    async with cluster.node("a") as primary:
        await force_start("--yes")
        (primary.handle.directory / "rows").write_text("forced")
        cluster.has_server = was_accepted
        await primary.check()
    cluster.has_server = True
    async with cluster.node("a", boot="next", **FAILOVER) as retired:
        kept = retired.handle.private_dir / "set-aside/1"
        await asyncio.sleep(70)
        assert ((kept / "rows").read_text(), cluster.reasons) == ("forced", reasons)
        kept.with_name("2").mkdir()
        await asyncio.sleep(70)
        assert retired.handle.status.expendable_path == (str(kept) if was_accepted else "")
        shutil.rmtree(kept)
        await asyncio.sleep(70)
        assert cluster.reasons == []


@pytest.mark.parametrize("returning", ["", "server", "standbys"])
async def test_override_survives_boots_until_the_server_or_the_standbys_have_responded(cluster, returning):
    async with cluster.node("a"):
        await force_start("--yes")
    async with cluster.node("a", boot="second") as primary:
        assert (primary.refusal(), cluster.reasons) == ("", [])
        cluster.has_server = returning == "server"
        await primary.check()
        if returning == "standbys":
            async with cluster.node("b"), cluster.node("c"):
                pass
    cluster.has_server = False
    async with cluster.node("a", boot="third") as primary:
        assert bool(primary.refusal()) == bool(returning)


@pytest.mark.parametrize("change", [{"handover": "7"}, {"seconds": 10}])
async def test_earlier_override_first_waits_for_the_server_and_covers_no_later_move(cluster, change):
    async with cluster.node("a"):
        await force_start("--yes")
    async with cluster.node("a", boot="second", **change) as primary:
        assert "has not reached the server" in primary.refusal()


async def test_restart_of_the_agent_does_not_turn_promises_into_an_override(cluster):
    async with cluster.node("b"), cluster.node("c"), cluster.node("a"):
        pass
    for boot in ("first", "second"):
        async with cluster.node("a", boot=boot) as primary:
            assert bool(primary.refusal()) == (boot == "second")


async def test_override_does_not_suspend_a_new_handover(cluster):
    async with cluster.node("a", handover="7") as primary:
        await force_start("--yes")
        assert primary.refusal() == ""
        volume = primary.handle.volume
        primary.update(replace(volume, spec=replace(volume.spec, handover="8")))
        assert "is moving" in primary.refusal()


async def test_diverged_data_is_reported_after_a_review_until_the_volume_leaves_the_node(cluster):
    async with cluster.node("a") as primary:
        (primary.handle.private_dir / "set-aside/notes").mkdir(parents=True)
        await force_start("--yes")
    cluster.has_server = True
    async with cluster.node("a", review=VolumeReview()):
        pass
    async with cluster.node("a", **FAILOVER):
        assert cluster.reasons == ["VolumeDiverged"]
    assert cluster.reasons == []


async def test_start_and_end_of_an_override_are_durable(cluster, monkeypatch):
    async with cluster.node("a") as primary:
        operations = record_disk_operations(monkeypatch)
        await force_start("--yes")
        assert "fsync pv.edgekube" in operations
        operations.clear()
        cluster.has_server = True
        await primary.check()
        assert "fsync pv.edgekube" in operations


async def test_crash_just_after_the_promises_leaves_no_override(cluster):
    async with cluster.node("a") as primary:
        primary.handle.request_check = Mock()  # The worker would delete an override in its next check.
        async with cluster.node("b", seconds=5), cluster.node("c", seconds=5):
            assert primary.refusal() == ""
    async with cluster.node("a", boot="second") as primary:
        assert "has not reached the server" in primary.refusal()


async def test_promise_stays_valid_after_its_standby_goes_offline(cluster):
    async with cluster.node("a") as primary:
        for name in "bc":
            assert f"node {name} has not confirmed" in primary.refusal()
            async with cluster.node(name):
                pass
        assert primary.refusal() == ""


async def test_primary_waits_for_the_server_before_it_requests_promises(cluster):
    async with cluster.node("b") as standby, cluster.node("a", seconds=1):
        assert standby.handle.status.promise == ""
        await asyncio.sleep(10)
        assert standby.handle.status.promise == "first"


async def test_volume_without_a_standby_needs_no_permission(cluster):
    async with cluster.node("a", roles={"a": "Primary"}, fencing=VolumeFencing(lease_seconds=30)) as primary:
        assert (primary.refusal(), cluster.reasons) == ("", [])
