"""Tests a volume's worker when its spec changes or its disk fails in the middle of a step."""

import asyncio
import shutil
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes import archives
from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures, VolumeTask
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.manager import LocalVolumes
from edgekube.agent.kubelet.local_volumes.offline_start import Boot
from edgekube.agent.kubelet.local_volumes.worker import VolumeWorker
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    RestoredSibling,
    StandbyCopy,
    VolumeDiscard,
    VolumePlacement,
    VolumeRetention,
    VolumeReview,
    VolumeSource,
    VolumeTransition,
)
from edgekube.api.errors import ServiceUnavailable
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.fair_queue import FairQueue
from tests.support.disk_operations import record_disk_operations, simulate_free_space
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

RESTORE = {"epoch": 3, "source": VolumeSource(type="Backup")}


class Node:
    """A node whose disk holds the data of epoch 2. Its pods stop while `may_stop` is set."""

    def __init__(self, folder, role="Primary", *, name="pv", neighbors=tuple, **spec):
        placement = VolumePlacement(node="a", path=str(folder / "ssd" / name), role=role)
        self.volume = LocalVolume(
            metadata=meta_v1.ObjectMeta(name=name),
            spec=LocalVolumeSpec(placements=(placement,), **{"epoch": 2} | spec),
        )
        self.may_stop = asyncio.Event()
        self.may_stop.set()
        self.is_copying = False
        self.users = Mock(stop=lambda _volume: self.may_stop.wait(), fs_groups=lambda _volume: ())
        self.handle = NodeVolume(
            self.volume, placement, users=self.users, send=Mock(), confirm_copy=Mock(), neighbors=neighbors
        )
        self.file = self.handle.directory / "rows"
        self.file.parent.mkdir(parents=True)
        self.file.touch()
        self.handle.disk.adopt(2)
        self.restore = AsyncMock(side_effect=lambda _handle, scratch: scratch)
        self.measure_backup = AsyncMock(return_value=0)
        self.worker = VolumeWorker(
            self.handle,
            users=self.users,
            features=VolumeFeatures(
                tasks=(VolumeTask(name="copy", role="Primary", run=self._copy),),
                sources={"Backup": self.restore, "Standby": self.restore},
                measure_backup=self.measure_backup,
            ),
            boot=Boot(id="boot", run_dir=folder, has_synchronized=lambda: True),
            conversion_retries=FairQueue(),
            is_handed_over=False,
        )

    async def _copy(self, _handle):
        self.is_copying = True
        try:
            await asyncio.Event().wait()
        finally:
            self.is_copying = False

    def changed(self, **spec):
        return replace(self.volume, spec=replace(self.volume.spec, **spec))


def manager_of(node, folder, cache, **features):
    return LocalVolumes(
        Mock(node_name="a", run_dir=folder),
        cache,
        users=node.users,
        features=VolumeFeatures(**features),
        send=Mock(),
        confirm_copy=Mock(),
        is_in_sync=lambda: True,
        eviction_bytes=lambda _size: 0,
        boot_id="1",
    )


@pytest.fixture(autouse=True)
def inline_disk(monkeypatch):
    async def run_inline(_self, _key, work, **_options):
        await asyncio.sleep(0)
        return work()

    # Virtual time does not wait for threads.
    monkeypatch.setattr("edgekube.lib.aio.DaemonThreads.run", run_inline)
    monkeypatch.setattr(
        asyncio, "to_thread", lambda work, *values: run_inline(None, None, lambda: work(*values))
    )
    record_disk_operations(monkeypatch)


@pytest.mark.parametrize("obstacle", ["", "other epoch", "other node", "lost data", "restored server"])
async def test_only_the_selected_set_aside_data_is_deleted(tmp_path, obstacle):
    selected, other = (tmp_path / "ssd/pv.edgekube/set-aside" / number for number in "12")
    location = f"{'b' if obstacle == 'other node' else 'a'}:{selected}"
    node = Node(
        tmp_path, discard=VolumeDiscard(epoch=1 if obstacle == "other epoch" else 2, locations=(location,))
    )
    for folder in (selected, other):
        folder.mkdir(parents=True)
        (folder / "rows").write_bytes(b"x" * 5000)
    if obstacle == "lost data":
        shutil.rmtree(node.handle.directory)
    elif obstacle == "restored server":
        node.handle.disk.adopt(3)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert (selected.exists(), other.exists()) == (bool(obstacle), True)
    assert 5000 <= node.handle.status.set_aside_bytes < node.handle.status.disk_bytes


@pytest.mark.parametrize("change", ["epoch", "role", "uid", "removal", "handover"])
async def test_no_container_starts_from_the_moment_at_which_the_spec_changes(tmp_path, change):
    node = Node(tmp_path)
    changes = {
        "epoch": node.changed(epoch=3),
        "role": node.changed(placements=(replace(node.handle.placement, role="Standby"),)),
        "uid": replace(node.volume, metadata=meta_v1.ObjectMeta(name="pv", uid="other")),
        "removal": None,
        "handover": node.changed(handover="move"),
    }
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert not node.worker.refusal()
        node.worker.update(changes[change])
        assert node.worker.refusal()


@pytest.mark.parametrize("is_withdrawn", [False, True])
@pytest.mark.parametrize("spec", [{"role": "Deleted"}, {"role": "Retired"}, RESTORE])
async def test_data_is_removed_only_after_the_pods_have_stopped_and_if_that_is_still_required(
    tmp_path, spec, is_withdrawn
):
    node = Node(tmp_path, **spec)
    node.may_stop.clear()
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert node.file.exists()
        if is_withdrawn:
            node.worker.update(node.changed(epoch=4))
        node.may_stop.set()
        await asyncio.sleep(1)
    assert node.file.exists() is is_withdrawn


async def test_restore_that_is_withdrawn_as_it_finishes_is_not_installed(tmp_path):
    def withdraw(_handle, scratch):
        node.worker.update(node.changed(source=None))
        return scratch

    node = Node(tmp_path, **RESTORE)
    node.restore.side_effect = withdraw
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    node.restore.assert_called_once()
    assert node.file.exists()


async def test_interrupted_stop_does_not_confirm_a_handover(tmp_path):
    node = Node(tmp_path, handover="first")
    node.may_stop.clear()
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        node.worker.update(node.changed(handover="second"))
        await asyncio.sleep(1)
        assert node.handle.status.handover == ""
        node.may_stop.set()
        await asyncio.sleep(1)
        assert node.handle.status.handover == "second"


@pytest.mark.parametrize(("role", "stops"), [("Primary", False), ("Retired", True)])
async def test_former_primary_stops_its_pods_although_its_disk_has_failed(tmp_path, role, stops):
    node = Node(tmp_path, role)
    node.users.stop = AsyncMock()
    await node.handle.verify()
    node.handle.disk.inspect = Mock(side_effect=OSError("I/O error"))
    with pytest.raises(VolumeError, match="missing"):
        await node.handle.verify()
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.users.stop.called is stops


async def test_full_disk_stops_no_pod_but_the_new_epoch_is_not_confirmed(tmp_path):
    node = Node(tmp_path, epoch=3, source=VolumeSource(type="Existing"))
    node.handle.disk.adopt = Mock(side_effect=OSError("full"))
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert (node.worker.refusal(), node.handle.status.state) == ("", "Pending")
        del node.handle.disk.adopt
        await node.worker.check()
        assert node.handle.status.state == "Ready"


async def test_standby_reports_an_epoch_that_the_server_does_not_know(tmp_path):
    node = Node(tmp_path, "Standby", epoch=1)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.handle.status.epoch == 2


@pytest.mark.parametrize(("is_complete", "state"), [(True, "Ready"), (False, "Pending")])
async def test_standby_is_ready_only_with_a_complete_copy(tmp_path, is_complete, state):
    handle = Node(tmp_path, "Standby").handle
    handle.report_copy(is_complete=is_complete)
    assert handle.status.state == state


@pytest.mark.parametrize(
    ("handover", "copied", "holders"), [("2", "2", {"b"}), ("2", "1", set()), ("", "", set())]
)
async def test_only_a_copy_of_the_current_handover_is_final(tmp_path, handover, copied, holders):
    move = VolumeTransition(action="Move", from_node="a", to_node="b")
    handle = Node(tmp_path, handover=handover, transition=move).handle
    handle.report_standbys((StandbyCopy(node="b", handover=copied),))
    assert handle.final_copy_holders == holders


async def test_container_may_use_only_the_directory_that_a_worker_has_checked(tmp_path):
    node = Node(tmp_path)
    cache = ObjectCache()
    directory = node.handle.directory
    volumes = manager_of(node, tmp_path, cache)
    cache.set(node.volume)
    assert "not yet available" in volumes.refusal(node.volume, directory)
    async with running(volumes.run()):
        await volumes.check(node.volume)
        assert volumes.refusal(node.volume, directory) == ""
        directory.rename(tmp_path / "away")
        await volumes.check(node.volume)
        assert "data is missing" in volumes.refusal(node.volume, directory)
        assert "not yet available" in volumes.refusal(node.volume, tmp_path)
        assert "being deleted" in volumes.refusal(node.changed(placements=()), directory)


@pytest.mark.parametrize("fault", ["disk error", "data is lost", "data is replaced", "worker fails"])
async def test_data_that_is_in_doubt_is_neither_used_nor_copied(tmp_path, fault):
    node = Node(tmp_path)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert (node.is_copying, node.worker.refusal()) == (True, "")
        node.may_stop.clear()
        disk = node.handle.disk
        if fault == "data is lost":
            shutil.rmtree(disk.directory)
        elif fault == "data is replaced":
            disk.begin_install(disk.new_scratch(), 2)
        else:
            disk.inspect = Mock(side_effect=OSError if fault == "disk error" else ZeroDivisionError)
        await asyncio.sleep(61)
        assert not node.is_copying
        assert node.worker.refusal()


async def test_features_learn_about_a_handover_at_once(tmp_path):
    node = Node(tmp_path)
    with node.handle.changes() as changed:
        node.worker.update(node.changed(handover="move"))
        assert changed.is_set()


@pytest.mark.parametrize("role", ["Primary", "Standby"])
async def test_only_the_primary_sends_copies(tmp_path, role):
    node = Node(tmp_path, role)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert node.is_copying is (role == "Primary")


async def test_data_is_not_adopted_for_an_epoch_that_ends_during_the_inspection(tmp_path, monkeypatch):
    node = Node(tmp_path, epoch=3, source=VolumeSource(type="Existing", epoch=2))

    async def inspect(handle):
        node.worker.update(node.changed(epoch=4))
        return handle.disk.inspect()

    monkeypatch.setattr(NodeVolume, "inspect", inspect)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.handle.disk.inspect().epoch == 2


@pytest.mark.parametrize(
    ("second", "is_usable"),
    [
        pytest.param({}, False, id="request is lost or refused"),
        pytest.param({"epoch": 4, "source": VolumeSource(type="Existing")}, False, id="request is reverted"),
        pytest.param(RESTORE, True, id="restored"),
        pytest.param(
            {"epoch": 4, "source": VolumeSource(type="Existing", skips_restore=True)},
            True,
            id="owner accepts",
        ),
    ],
)
async def test_volumes_of_one_restore_are_used_and_copied_only_together(tmp_path, second, is_usable):
    def neighbors():
        return [data.handle, log.handle]

    source = VolumeSource(type="Backup", siblings=(RestoredSibling(volume="log", backup="ab12", epoch=3),))
    data = Node(tmp_path, neighbors=neighbors, epoch=3, source=source)
    log = Node(tmp_path, name="log", neighbors=neighbors, **second)
    async with running(data.worker.run()), running(log.worker.run()):
        await asyncio.sleep(1)
        for node in (data, log):
            assert node.is_copying is is_usable
            assert node.worker.refusal()[:9] == ("" if is_usable else "only some")
        assert data.handle.status.missed_backup == ""
        assert log.handle.status.missed_backup == ("" if is_usable else "ab12")
    data.handle.disk.set_aside(3, is_handed_over=True)
    state = data.handle.disk.inspect()
    assert state.origin.siblings == state.copy_origin.siblings == source.siblings


@pytest.mark.parametrize("is_link", [False, True])
async def test_set_aside_image_or_link_is_measured_and_deleted(tmp_path, is_link):
    node = Node(tmp_path)
    path = node.handle.private_dir / "set-aside/1"
    path.parent.mkdir()
    if is_link:
        path.symlink_to(node.handle.directory)
    else:
        path.write_bytes(b"x" * 5000)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert is_link or node.handle.status.set_aside_bytes >= 5000
        node.worker.update(node.changed(discard=VolumeDiscard(epoch=2, locations=(f"a:{path}",))))
        await asyncio.sleep(1)
    assert (path.exists(), node.file.exists()) == (False, True)


async def test_size_of_the_disk_is_reported_when_the_retention_begins(tmp_path):
    node = Node(tmp_path, retention=VolumeRetention(since="2026-01-01T00:00:00Z"))
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.handle.status.disk_bytes


@pytest.mark.parametrize("is_withdrawn", [False, True])
async def test_restore_continues_through_an_update_unless_that_withdraws_it(tmp_path, is_withdrawn):
    def update(_volume):
        node.worker.update(node.changed(source=None) if is_withdrawn else node.changed(copies=3))
        node.users.fs_groups = lambda _volume: ()
        return ()

    node = Node(tmp_path, **RESTORE)
    node.users.fs_groups = update  # This is the last call before the installation.
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    node.restore.assert_called_once()
    assert node.file.exists() is is_withdrawn
    assert not (node.handle.private_dir / "incoming").exists()


async def test_failover_needs_neither_free_space_nor_a_new_image(tmp_path, monkeypatch):
    simulate_free_space(monkeypatch).f_bavail = 1
    node = Node(tmp_path, epoch=3, source=VolumeSource(type="Standby"), is_protected=True)
    node.measure_backup.return_value = 10**9
    node.handle.disk.new_scratch = Mock(wraps=node.handle.disk.new_scratch)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        assert node.worker.refusal() == ""
    node.handle.disk.new_scratch.assert_called_once_with(is_protected=False)


@pytest.mark.parametrize("state", ["new disk", "interrupted restore"])
async def test_restore_needs_room_for_only_one_download(tmp_path, monkeypatch, state):
    def statvfs(path):
        path.stat()
        disk.f_bavail = 400 if any(tmp_path.rglob("downloaded")) else 1000
        return disk

    def download(_handle, scratch):
        (scratch / "downloaded").touch()
        return scratch

    disk = simulate_free_space(monkeypatch)
    monkeypatch.setattr("os.statvfs", statvfs)
    node = Node(tmp_path, **RESTORE)
    node.measure_backup.return_value = 600 * 10**6
    node.restore.side_effect = download
    if state == "new disk":
        node.handle.disk.delete()
    else:
        download(node.handle, node.handle.disk.new_scratch())
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert (node.handle.directory / "downloaded").exists()


async def test_standby_with_a_failed_disk_does_not_report_the_volume_as_lost(tmp_path):
    node = Node(tmp_path, "Standby")
    node.handle.disk.inspect = Mock(side_effect=OSError("I/O error"))
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.handle.status.state == "Pending"
    assert "I/O error" in node.handle.status.message


@pytest.mark.parametrize(("role", "epoch"), [("Primary", 2), ("Standby", 1)])
async def test_only_a_primary_reports_the_newer_epoch_of_data_that_is_gone(tmp_path, role, epoch):
    node = Node(tmp_path, role, epoch=1)
    shutil.rmtree(node.handle.directory)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    assert node.handle.status.epoch == epoch


async def test_healthy_primary_reports_its_size_and_no_obstacle(tmp_path, monkeypatch):
    simulate_free_space(monkeypatch)
    node = Node(tmp_path)
    node.file.write_bytes(b"x" * 5000)
    async with running(node.worker.run()):
        await asyncio.sleep(1)
    status = node.handle.status
    assert status.used_bytes >= 5000
    assert (status.needs_consent, status.lacks_room_for_image) == (False, False)


async def test_check_keeps_the_problems_that_the_features_have_reported(tmp_path):
    node = Node(tmp_path, "Standby")
    async with running(node.worker.run()):
        await asyncio.sleep(1)
        node.handle.report(disk_image_error="bad block")
        node.handle.report_copy(is_complete=False, message="full")
        await asyncio.sleep(61)
    assert (node.handle.status.disk_image_error, node.handle.status.message) == ("bad block", "full")


async def test_copies_and_pods_resume_when_the_worker_runs_again(tmp_path):
    node = Node(tmp_path)
    for runs in (1, 2):
        async with running(node.worker.run()):
            await asyncio.sleep(61)
            assert (node.is_copying, node.users.retry.call_count) == (True, runs)


async def test_features_are_woken_when_the_pods_have_stopped_for_a_handover(tmp_path):
    node = Node(tmp_path, handover="move")
    with node.handle.changes() as changed:
        async with running(node.worker.run()):
            await asyncio.sleep(1)
        assert changed.is_set()


@pytest.mark.parametrize("is_protected", [False, True])
async def test_eviction_waits_for_the_first_inspection_of_a_protected_volume(
    tmp_path, monkeypatch, is_protected
):
    async def inspect(handle):
        await asyncio.sleep(2)
        return handle.disk.inspect()

    monkeypatch.setattr(NodeVolume, "inspect", inspect)
    node = Node(tmp_path, is_protected=is_protected)
    volumes = manager_of(node, tmp_path, cache := ObjectCache())
    assert not volumes.request_space()
    cache.set(node.volume)
    cache.set(replace(node.changed(placements=()), metadata=meta_v1.ObjectMeta(name="elsewhere")))
    async with running(volumes.run()):
        await asyncio.sleep(1)
        assert volumes.request_space() is is_protected
        await asyncio.sleep(2)
        assert not volumes.request_space()


async def test_only_the_primary_serves_archives(tmp_path, monkeypatch):
    calls = AsyncMock()
    calls.import_archive.side_effect = lambda _handle, scratch: scratch
    for name in ("export_archive", "offer_archive", "import_archive"):
        monkeypatch.setattr(archives, name, getattr(calls, name))
    node = Node(tmp_path, epoch=3, source=VolumeSource(type="Import"))
    volumes = manager_of(node, tmp_path, cache := ObjectCache())
    cache.set(node.volume)
    async with running(volumes.run()):
        await asyncio.wait_for(volumes.check(node.volume), 1)
        for uid in ("upload", ""):
            await volumes.serve_archive(Mock(volume="pv", uid=uid), None)
        for placements in ((replace(node.handle.placement, role="Standby"),), ()):
            cache.set(node.changed(placements=placements))
            await asyncio.sleep(1)
            with pytest.raises(ServiceUnavailable, match="not on this node"):
                await volumes.serve_archive(Mock(volume="pv", uid=""), None)
    assert [each[0] for each in calls.mock_calls] == ["import_archive", "offer_archive", "export_archive"]


async def test_check_ends_without_its_timeout_in_every_state_of_the_volume(tmp_path):
    node = Node(tmp_path)
    volumes = manager_of(node, tmp_path, cache := ObjectCache())
    moved = node.changed(placements=(replace(node.handle.placement, node="b"),))
    async with running(volumes.run()):
        for volume in (node.volume, node.changed(handover="move"), moved, node.changed(placements=())):
            async with running(volumes.check(volume)) as (check,):
                cache.set(volume)
                await asyncio.sleep(1)
                assert check.result() is None
            node.may_stop.clear()
        cache.delete(Key("", "pv"))


async def test_only_a_needed_feature_runs_and_it_is_woken_when_pods_change(tmp_path):
    async def run(handle):
        with handle.changes() as changed:
            await changed.wait()
            woken.set()
            await asyncio.Event().wait()

    woken = asyncio.Event()
    needed = VolumeTask(name="copy", role="Primary", run=run)
    unneeded = VolumeTask(name="backup", role="Primary", run=AsyncMock(), is_needed=lambda _volume: False)
    node = Node(tmp_path)
    volumes = manager_of(node, tmp_path, cache := ObjectCache(), tasks=(needed, unneeded))
    cache.set(node.volume)
    async with running(volumes.run()):
        await asyncio.sleep(1)
        volumes.pods_changed()
        await asyncio.sleep(1)
    assert (woken.is_set(), unneeded.run.called) == (True, False)


async def test_conversion_is_finished_and_cleaned_up_only_as_the_spec_allows(tmp_path, monkeypatch):
    async def finish():
        conversion.is_prepared = False

    conversion = Mock(is_prepared=False, run=asyncio.Event().wait, finish=AsyncMock(side_effect=finish))
    monkeypatch.setattr(
        "edgekube.agent.kubelet.local_volumes.disk_images.conversion.Conversion",
        Mock(return_value=conversion),
    )
    node = Node(tmp_path, is_protected=True, allows_conversion=True)
    node.users.pod_uids.return_value = frozenset()
    volumes = manager_of(node, tmp_path, cache := ObjectCache(), images=Mock())
    cache.set(node.volume)
    async with running(volumes.run()):
        await asyncio.sleep(1)
        conversion.is_prepared = True
        node.handle.disk.new_image.touch()
        for change, keeps_image in (
            ({"review": VolumeReview()}, True),
            ({"allows_conversion": False}, False),
        ):
            cache.set(node.changed(**change))
            await asyncio.sleep(1)
            assert (conversion.finish.called, node.handle.disk.new_image.exists()) == (False, keeps_image)
        conversion.forget_failure.assert_called()
        cache.set(node.volume)
        await asyncio.sleep(1)
    conversion.finish.assert_awaited_once()
