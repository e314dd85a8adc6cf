"""Tests copies of snapshots between a primary and a standby. The disk images are fakes."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError, snapshots_in
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.plan import missed_restores, new_origin
from edgekube.agent.kubelet.local_volumes.standby import intake, space
from edgekube.agent.kubelet.local_volumes.standby.intake import Intake
from edgekube.agent.kubelet.local_volumes.standby.promise_requests import PromiseRequests
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Channel,
    CopyError,
    Disconnected,
    FullCopyInterrupted,
)
from edgekube.agent.kubelet.local_volumes.standby.schedule import CopyScheduler
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import (
    LocalVolumeSpec,
    LocalVolumeStatus,
    RestoredSibling,
    VolumePlacement,
    VolumeSource,
    VolumeTransition,
)
from tests.support.disk_operations import record_disk_operations, simulate_free_space
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.kubelet.standby import Handle, Pair, running
from tests.support.waiting import until


@pytest.fixture
async def pair(tmp_path, monkeypatch):
    pair = Pair(tmp_path, tmp_path / "standby", images=FakeDiskImages(tmp_path / "images"))
    pair.operations = record_disk_operations(monkeypatch)
    pair.disk = simulate_free_space(monkeypatch)
    pair.images.send = AsyncMock(wraps=pair.images.send)
    write(pair.primary, "one")
    async with pair.receiving():
        yield pair


@pytest.fixture
async def log(pair):
    """Provide the primary's and the standby's handles of a second volume of the pod."""
    handles = (Handle(pair.folder / "primary", "log"), Handle(pair.folder / "standby", "log"))
    handles[0].protect(pair.images)
    write(handles[0], "one")
    async with pair.receiving(handles[1]):
        yield handles


def write(handle, text):
    (handle.directory / "file").write_text(text)


def promoted(pair, handle=None):
    image = Intake(handle or pair.standby, pair.images).promote()
    return (pair.images.mount(image) / "data/file").read_text()


def snapshots(pair):
    return snapshots_in(pair.images.mount(pair.primary.image))


def was_incremental(pair):
    return pair.images.send.call_args.args[1] is not None


async def test_restarted_primary_sends_only_changes_and_both_nodes_keep_one_snapshot(pair):
    await pair.sender.copy()
    pair.operations.clear()
    assert (await pair.new_sender().copy()).was_unchanged
    assert not pair.operations
    write(pair.primary, "two")
    await pair.new_sender().copy()
    assert (was_incremental(pair), promoted(pair)) == (True, "two")
    assert [each.name for each in (*snapshots(pair), *pair.newest.parent.iterdir())] == [pair.newest.name] * 2
    root = pair.newest.parents[1].name
    assert pair.operations.index(f"fsync {root}") < pair.operations.index("save copy")


@pytest.mark.parametrize("messages", range(4, 16))
async def test_volumes_of_a_pod_return_to_one_moment_wherever_a_copy_ends(pair, log, monkeypatch, messages):
    siblings = [pair.new_sender(handle=log[0])]
    await pair.sender.copy(siblings)
    remaining = iter(range(messages))
    real_send = Channel.send

    async def send(channel, message):
        if next(remaining, None) is None:
            raise Disconnected("interrupted")
        await real_send(channel, message)

    for handle in (pair.primary, log[0]):
        write(handle, "two")
    with monkeypatch.context() as patch:
        patch.setattr(Channel, "send", send)
        with pytest.raises(Disconnected):
            await pair.sender.copy(siblings)
    for sender in (pair.sender, *siblings):
        async with sender.open_transfer():  # This waits until the standby has ended the old connection.
            pass
    assert promoted(pair) == promoted(pair, log[1]) == ("two" if messages > 12 else "one")
    await pair.sender.copy(siblings)
    assert promoted(pair) == promoted(pair, log[1]) == "two"


@pytest.mark.parametrize("moved", ["data", "log"])
@pytest.mark.parametrize("is_log_restored", [False, True])
async def test_incomplete_restore_is_found_after_either_volume_has_joined_the_other(
    pair, log, moved, is_log_restored
):
    required = RestoredSibling(volume="log", backup="ab12", epoch=1)
    origins = {"data": Origin(epoch=1, siblings=(required,)), "log": Origin(epoch=int(is_log_restored))}
    pair.standby.volume = replace(pair.standby.volume, status=LocalVolumeStatus(siblings=("log",)))
    primary, standby = log if moved == "log" else (pair.primary, pair.standby)
    primary.origin = origins[moved]
    await pair.new_sender(handle=primary).copy()
    promotion = LocalVolumeSpec(epoch=2, source=VolumeSource(type="Standby"))
    origins[moved] = new_origin(promotion, VolumeDisk(moved, standby.directory).inspect())
    assert missed_restores("log", origins) == ([] if is_log_restored else [required])


@pytest.mark.parametrize(
    "move", [None, VolumeTransition(action="Move", from_node="primary", to_node="standby")]
)
async def test_volume_waits_for_its_sibling_and_both_are_copied_together(pair, log, monkeypatch, move):
    pair.primary.update(transition=move)
    monkeypatch.setattr("edgekube.agent.kubelet.local_volumes.standby.schedule.GROUP_POLL_SECONDS", 0.005)
    pair.primary.siblings = Mock(return_value=[log[0]])
    log[0].siblings = lambda: [pair.primary]
    scheduler = CopyScheduler(pair.peers("primary"), pair.snapshotter)
    async with running(scheduler.run(pair.primary)):
        await until(lambda: pair.primary.siblings.call_count > 2)
        async with running(scheduler.run(log[0])):
            await until(lambda: pair.primary.standbys and log[0].standbys)
    assert [call.args[0].name for call in pair.images.send.call_args_list] == [pair.newest.name] * 2


async def test_copy_starts_again_if_a_pod_with_a_second_volume_arrives_meanwhile(pair, log, monkeypatch):
    monkeypatch.setattr("edgekube.agent.kubelet.local_volumes.standby.schedule.GROUP_POLL_SECONDS", 0.005)
    siblings = Mock(return_value=[log[0]])
    pair.primary.verify = AsyncMock(side_effect=lambda: setattr(pair.primary, "siblings", siblings))
    async with running(CopyScheduler(pair.peers("primary"), pair.snapshotter).run(pair.primary)):
        await until(lambda: pair.primary.standbys or siblings.call_count > 2)
    assert not (pair.images.send.called or pair.primary.standbys)


async def test_bad_block_on_the_primary_keeps_the_good_copy(pair):
    await pair.sender.copy()
    write(pair.primary, "bad")
    pair.images.bad_contents.add(b"bad")
    with pytest.raises(DiskImageError, match="Input/output error"):
        await pair.sender.copy()
    assert (pair.newest / "file").read_text() == "one"
    write(pair.primary, "two")
    await pair.sender.copy()
    assert (promoted(pair), len(snapshots(pair))) == ("two", 1)


@pytest.mark.parametrize("damage", ["bad block", "cannot be mounted", "deleted", "rejects changes"])
async def test_damaged_copy_is_replaced_by_a_new_image(pair, damage, monkeypatch):
    await pair.sender.copy()
    image = pair.store.newest_image()
    if damage == "bad block":
        pair.images.bad_contents.add(b"one")
        await pair.images.scrub(pair.images.mount(image))
        pair.images.bad_contents.clear()
    elif damage == "rejects changes":
        (pair.data / "new").touch()
        with monkeypatch.context() as patch:
            patch.setattr(pair.images, "receive", AsyncMock(side_effect=DiskImageError("rejected")))
            for _ in range(3):
                with pytest.raises(CopyError, match="rejected"):
                    await pair.sender.copy()
    else:
        image.unlink() if damage == "deleted" else image.write_text("garbage")
    assert Intake(pair.standby, pair.images).is_complete() == (damage == "rejects changes")
    await pair.sender.copy()
    assert (was_incremental(pair), promoted(pair), image.exists()) == (False, "one", False)


async def test_full_copy_that_does_not_fit_beside_the_old_one_names_the_remedy(pair):
    await pair.sender.copy()
    pair.sender.keep_only("")
    pair.disk.f_bavail = 100
    with pytest.raises(CopyError, match="volume unprotect"):
        await pair.sender.copy()


async def test_full_standby_keeps_its_copy(pair):
    await pair.sender.copy()
    write(pair.primary, "two")
    pair.disk.f_bavail = 99
    with pytest.raises(CopyError, match="too full"):
        await pair.sender.copy()
    assert (promoted(pair), pair.standby.is_complete) == ("one", True)


@pytest.mark.parametrize(("role", "kept"), [("Standby", 1), ("Deleted", 0)])
async def test_snapshot_stays_for_as_long_as_its_standby(pair, role, kept):
    await pair.sender.copy()
    pair.primary.update(placements=(VolumePlacement(node="standby", path="", role=role),))
    assert pair.new_sender(to="other").keep_only("../data") is None
    assert len(snapshots(pair)) == kept


@pytest.mark.parametrize("checks", [0, 1])
async def test_volume_that_has_lost_its_data_is_not_copied(pair, checks):
    pair.primary.verify = AsyncMock(side_effect=[None] * checks + [VolumeError("missing")])
    with contextlib.suppress(VolumeError):
        await pair.sender.copy()
    assert pair.store.newest() is None


async def test_final_copy_of_a_move_does_not_depend_on_the_detection_of_changes(pair):
    await pair.sender.copy()
    write(pair.primary, "two")
    pair.images.has_changed = Mock(return_value=False)
    pair.primary.update(handover="move")
    await pair.sender.copy()
    assert promoted(pair) == "two"


async def test_only_an_interrupted_full_copy_reports_its_lost_progress(pair):
    for expected in (FullCopyInterrupted, Disconnected):
        pair.images.send.side_effect = Disconnected("interrupted")
        with pytest.raises(Disconnected) as raised:
            await pair.sender.copy()
        assert raised.type is expected
        pair.images.send.side_effect = None
        await pair.sender.copy()
        write(pair.primary, "two")


@pytest.mark.parametrize("handover", ["", "move"])
async def test_only_the_final_copy_of_a_move_is_urgent_on_both_nodes(pair, handover):
    pair.images.receive = AsyncMock(wraps=pair.images.receive)
    pair.primary.update(handover=handover)
    await pair.sender.copy()
    for end in (pair.images.send, pair.images.receive):
        assert end.call_args.kwargs["is_urgent"] == bool(handover)


async def test_change_of_only_one_volume_of_a_pod_is_copied(pair, log):
    siblings = [pair.new_sender(handle=log[0])]
    await pair.sender.copy(siblings)
    write(log[0], "two")
    assert not (await pair.sender.copy(siblings)).was_unchanged
    assert promoted(pair, log[1]) == "two"


async def test_copy_of_an_earlier_epoch_is_renewed_although_the_data_is_unchanged(pair):
    await pair.sender.copy()
    copy = pair.store.newest()
    pair.store.commit(replace(copy, epoch=copy.epoch - 1))
    assert not (await pair.sender.copy()).was_unchanged
    assert (pair.store.newest().epoch, pair.sender.is_copy_missing) == (copy.epoch, False)


async def test_promotion_needs_a_copy_and_makes_it_writable(pair):
    with pytest.raises(CopyError, match="no complete standby copy"):
        promoted(pair)
    await pair.sender.copy()
    pair.images.snapshot = Mock(wraps=pair.images.snapshot)
    assert promoted(pair) == "one"
    assert pair.images.snapshot.call_args.kwargs == {"is_writable": True}


async def test_former_primary_keeps_its_data_when_it_is_promoted_again(pair):
    image = pair.store.new_location()
    (pair.images.create(image) / "data/file").write_text("handed over")
    pair.store.commit(Copy(id="", epoch=1, location=image.name))
    assert promoted(pair) == "handed over"


async def test_image_that_has_lost_its_snapshot_is_replaced(pair):
    await pair.sender.copy()
    pair.images.delete(pair.newest)
    assert not Intake(pair.standby, pair.images).is_complete()
    await pair.sender.copy()
    assert promoted(pair) == "one"


@pytest.mark.parametrize("is_working", [False, True])
async def test_only_a_failed_mount_of_the_copy_is_replaced(pair, monkeypatch, is_working):
    await pair.sender.copy()
    monkeypatch.setattr(intake, "unmount_images", unmount := Mock())
    assert Intake(pair.standby, Mock(wraps=pair.images, is_working=lambda _image: is_working)).is_complete()
    assert unmount.called != is_working


async def test_new_copy_frees_the_space_of_the_previous_one_and_of_an_abandoned_move(pair):
    await pair.sender.copy()
    pair.store.partial.mkdir()
    write(pair.primary, "two")
    await pair.sender.copy()
    assert (list(pair.newest.parent.iterdir()), pair.store.partial.exists()) == ([pair.newest], False)


async def test_stream_that_fills_the_disk_is_stopped_and_its_space_is_freed(pair, monkeypatch):
    async def receive(snapshot, stream, **_options):
        snapshot.mkdir()
        pair.disk.f_bavail = 99
        async for _ in stream:
            pass
        raise DiskImageError("the stream was not stopped")

    await pair.sender.copy()
    monkeypatch.setattr(space, "MAX_UNSYNCED_BYTES", 1)
    pair.images.receive = receive
    pair.images.trim = Mock()
    write(pair.primary, "two")
    with pytest.raises(CopyError, match="too full"):
        await pair.sender.copy()
    assert list(pair.newest.parent.iterdir()) == [pair.newest]
    pair.images.trim.assert_called_once_with(pair.newest.parents[1])


async def test_changes_are_copied_although_a_second_full_copy_would_not_fit(pair):
    await pair.sender.copy()
    pair.images.used_bytes = lambda _root: 10**9
    write(pair.primary, "two")
    await pair.sender.copy()
    assert promoted(pair) == "two"


async def test_standby_accepts_changes_again_after_it_has_requested_a_full_copy(pair):
    pair.images.receive = AsyncMock(wraps=pair.images.receive, side_effect=DiskImageError("rejected"))
    for _ in range(3):
        with pytest.raises(CopyError, match="rejected"):
            await pair.sender.copy()
    pair.images.receive.side_effect = None
    await pair.sender.copy()
    write(pair.primary, "two")
    await pair.sender.copy()
    assert was_incremental(pair)


async def test_promise_is_refused_after_the_standby_role_has_ended(pair):
    primary = Handle(pair.folder / "primary", "log")
    requests = PromiseRequests(pair.peers("primary"))
    async with pair.receiving(Handle(pair.folder / "standby", "log")):
        await requests.send(primary.volume, "standby", boot_id="first")
    with pytest.raises(CopyError, match="does not accept this volume"):
        await requests.send(primary.volume, "standby", boot_id="second")


async def test_former_primary_offers_the_snapshot_that_it_has_sent_to_the_new_one(pair):
    await pair.sender.copy()
    former = Handle(pair.folder / "primary", primary="standby")
    store = CopyStore(former.private_dir)
    store.commit(Copy(id="", epoch=1, location=former.image.rename(store.new_location()).name))
    assert Intake(former, pair.images).offer().id == pair.newest.name
