"""Tests which copies a standby accepts as complete. The primary and rsync are simulated."""

import asyncio
import socket
import threading
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.agent.kubelet.local_volumes.standby import directories, receiver, rsync, space
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Commit,
    CopyError,
    Exited,
    Hello,
    Pass,
    RequestPromise,
    Snapshot,
    Stored,
)
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from edgekube.api.edge.local_volumes import LocalVolumeStatus, RestoredSibling
from tests.support.disk_operations import record_disk_operations, simulate_free_space
from tests.support.kubelet.copy_channel import ScriptedChannel
from tests.support.kubelet.standby import Handle
from tests.support.tables import cases
from tests.support.tasks import running
from tests.support.waiting import until

PASS = Pass(b"", 0)


class Standby:
    """A standby in epoch 2. Each node's key is its name."""

    def __init__(self, folder, monkeypatch):
        self.handle = Handle(folder)
        self.handle.update(epoch=2)
        self.store = CopyStore(self.handle.private_dir)
        self.disk = simulate_free_space(monkeypatch)
        self.peers = Mock(key_of=lambda name: name)
        self.volume = receiver._StandbyVolume(self.handle, self.peers, images=None, others={})
        self.rsync = AsyncMock(return_value=Exited(0, ""))
        self.operations = record_disk_operations(monkeypatch)
        monkeypatch.setattr(rsync, "require_rsync", Mock())
        monkeypatch.setattr(rsync, "receive", self.rsync)

    async def receive(self, *messages):
        """Serve one connection, and return the number of complete copies."""
        await self.volume._serve(ScriptedChannel(Begin(), *messages))
        return int(self.store.newest() is not None)


@pytest.fixture
def standby(tmp_path, monkeypatch):
    return Standby(tmp_path, monkeypatch)


@cases(
    "codes, ending, problem, copies",
    {
        "complete": ([0], [Commit()], "", 1),
        "second pass succeeds": ([23, 0], [Commit()], "", 1),
        "no pass": ([], [Commit()], "incomplete", 0),
        "failed pass": ([23], [Commit()], "incomplete", 0),
        "files vanished in the last pass": ([0, 24], [Commit()], "incomplete", 0),
        "rsync was killed": ([-9], [Commit()], "incomplete", 0),
        "primary disconnects": ([0], [], "", 0),
        "another message": ([0], [Begin()], "unexpected message", 0),
        "malformed message": ([0], ["Commit"], "malformed", 0),
    },
)
async def test_copy_is_complete_only_after_a_successful_last_pass_and_a_commit(
    standby, codes, ending, problem, copies
):
    standby.rsync.side_effect = [Exited(code, "") for code in codes]
    assert await standby.receive(*[PASS] * len(codes), *ending) == copies
    assert standby.handle.is_complete is bool(copies)
    assert problem in standby.handle.message


async def test_node_that_was_removed_during_the_copy_cannot_commit_it(standby):
    standby.peers.key_of = lambda name: "" if standby.rsync.called else name
    assert await standby.receive(PASS, Commit()) == 0
    assert "no longer the primary" in standby.handle.message


@pytest.mark.parametrize(("epoch", "is_complete", "newest"), [(1, False, 2), (2, True, 2), (3, True, 3)])
async def test_older_epoch_does_not_count_and_a_newer_one_is_not_overwritten(
    standby, epoch, is_complete, newest
):
    await standby.receive(PASS, Commit())
    standby.store.commit(replace(standby.store.newest(), epoch=epoch))
    await standby.volume.report()
    assert standby.handle.is_complete is is_complete
    await standby.receive(PASS, Commit())
    assert standby.store.newest().epoch == newest


async def test_changed_or_unreadable_copy_does_not_count(standby, monkeypatch):
    await standby.receive(PASS, Commit())
    (standby.store.path_of(standby.store.newest()) / "planted").touch()
    await standby.volume.report()
    assert standby.handle.is_complete is False
    monkeypatch.setattr(CopyStore, "newest", Mock(side_effect=OSError))
    await standby.volume.report()
    assert "cannot read" in standby.handle.message


@pytest.mark.parametrize("name", ["../data", f"copy-{'0' * 16}-{'0' * 16}/..", ""])
async def test_name_of_a_snapshot_cannot_be_a_path(standby, name):
    await standby.volume._serve(ScriptedChannel(Snapshot(id=name)))
    assert "malformed" in standby.handle.message


@pytest.mark.parametrize("moment", ["announced", "during the pass", "at its end"])
async def test_copy_that_fills_the_disk_is_discarded(standby, monkeypatch, moment):
    async def fill(_channel, _directory, **_options):
        assert moment != "announced"
        standby.disk.f_bavail = 0
        if moment == "during the pass":
            await asyncio.Event().wait()
        return Exited(0, "")

    monkeypatch.setattr(space, "SPACE_CHECK_SECONDS", 0.001 if moment == "during the pass" else 600)
    standby.rsync.side_effect = fill
    assert await standby.receive(Pass(b"", 10**9 if moment == "announced" else 0), Commit()) == 0
    assert "too full" in standby.handle.message
    assert not standby.store.partial.exists()
    standby.disk.f_bavail = 1000
    standby.rsync.side_effect = None
    assert (await standby.receive(PASS, Commit()), standby.handle.message) == (1, "")


async def test_changed_files_are_invalidated_before_rsync_runs(standby, monkeypatch):
    invalidate = Mock(side_effect=lambda *_: standby.rsync.assert_not_called() or 0)
    monkeypatch.setattr(directories, "invalidate", invalidate)
    await standby.receive(PASS)
    invalidate.assert_called_once_with(standby.store.partial, PASS)


@cases(
    "hello, key, refusal",
    {
        "primary": (Hello("data", 2), "primary", ""),
        "another node": (Hello("data", 2), "other", "does not accept"),
        "another volume": (Hello("other", 2), "primary", "does not accept"),
        "earlier epoch": (Hello("data", 1), "primary", "expects epoch 2"),
        "later epoch": (Hello("data", 3), "primary", "expects epoch 2"),
    },
)
async def test_only_the_primary_of_the_current_epoch_is_served(standby, hello, key, refusal):
    listener = receiver.Receiver(standby.peers, None)
    listener._volumes["data"] = standby.volume
    standby.volume.offer = Mock()
    channel = ScriptedChannel(hello, peer_key=key)
    await listener._dispatch(channel)
    assert standby.volume.offer.called == (not refusal)
    assert refusal in "".join(each.message for each in channel.sent)


async def test_first_message_must_be_small():
    with pytest.raises(CopyError, match="too large"):
        await receiver.Receiver(None, None)._dispatch(ScriptedChannel(Hello("x" * 2000, 1)))


async def test_canceled_step_waits_until_its_thread_has_stopped_changing_the_disk(standby, monkeypatch):
    done = threading.Event()
    monkeypatch.setattr(receiver.Intake, "offer", lambda _intake: done.wait(60))
    task = asyncio.create_task(standby.receive())
    for _ in range(10):
        await asyncio.sleep(0)
        task.cancel()
    has_returned_early = task.done()
    done.set()
    await asyncio.wait([task])
    assert not has_returned_early


async def test_new_connection_replaces_one_that_hangs(standby):
    dead = Mock(send=AsyncMock(), receive=lambda *_, **_options: asyncio.Event().wait())
    async with running(standby.volume.run()):
        standby.volume.offer(dead)
        await until(lambda: dead.send.called)
        standby.volume.offer(ScriptedChannel(Begin(), PASS, Commit()))
        await until(lambda: standby.handle.is_complete)
        dead.close.assert_called_once()


@pytest.mark.looptime
async def test_unauthenticated_connection_is_counted_and_has_a_time_limit():
    listener = receiver.Receiver(Mock(accept=lambda *_: asyncio.sleep(600)), None)
    async with asyncio.timeout(20):
        await listener._admit("socket", "client", limit=(limit := Mock()))
    assert [name for name, *_ in limit.mock_calls] == ["add", "pop"]


async def test_free_space_is_checked_for_as_long_as_a_pass_runs(standby, monkeypatch):
    monkeypatch.setattr(space, "SPACE_CHECK_SECONDS", 0)
    monkeypatch.setattr(space.DiskReserve, "refusal", Mock(side_effect=[""] * 3 + ["the disk is too full"]))

    async def run_forever(_channel, _directory, **_options):
        await asyncio.Event().wait()

    standby.rsync.side_effect = run_forever
    assert await standby.receive(PASS, Commit()) == 0
    assert "too full" in standby.handle.message


async def test_directory_is_synced_before_it_is_recorded_as_the_copy(standby):
    await standby.receive(PASS, Commit())
    assert "syncfs" in standby.operations[: standby.operations.index("save copy")]


@pytest.mark.parametrize("name", ["foreign", "unknown"])
def test_copy_can_depend_only_on_volumes_of_the_same_primary(standby, name):
    others = {"own": standby.volume, "foreign": Mock(primary_key=lambda: "other")}
    volume = receiver._StandbyVolume(standby.handle, standby.peers, images=None, others=others)
    assert volume._private_dirs(["own"]) == [standby.handle.private_dir]
    with pytest.raises(CopyError, match="does not accept all volumes"):
        volume._private_dirs(["own", name])


@pytest.mark.parametrize(("free_blocks", "copies"), [(249, 0), (250, 1)])
async def test_copy_stays_above_a_raised_eviction_threshold(standby, free_blocks, copies):
    handle = standby.handle
    handle.space = SpaceGuard(handle.private_dir, "standby", eviction_bytes=lambda size: size // 5)
    standby.disk.f_bavail = free_blocks
    assert await standby.receive(PASS, Commit()) == copies
    assert ("too full" in standby.volume._problem) == (not copies)


async def test_primary_cannot_block_the_volumes_of_other_pods_or_require_a_future_epoch(standby):
    standby.handle.volume = replace(standby.handle.volume, status=LocalVolumeStatus(siblings=("log",)))
    log, foreign = (RestoredSibling(volume=name, backup="ab12", epoch=99) for name in ("log", "foreign"))
    await standby.volume._serve(
        ScriptedChannel(Begin(Origin(epoch=99, siblings=(log, foreign))), PASS, Commit())
    )
    assert standby.store.newest().origin == Origin(epoch=2, siblings=(replace(log, epoch=2),))


async def test_copy_stops_counting_when_it_becomes_unreadable(standby, monkeypatch):
    await standby.receive(PASS, Commit())
    assert standby.handle.is_complete
    monkeypatch.setattr(CopyStore, "newest", Mock(side_effect=OSError))
    await standby.volume.report()
    assert standby.handle.is_complete is False


async def test_problem_is_not_reported_again_after_a_successful_copy(standby):
    await standby.receive(Commit())
    assert "incomplete" in standby.handle.message
    await standby.receive(PASS, Commit())
    await standby.receive()
    assert standby.handle.message == ""


async def test_each_step_of_a_move_is_confirmed_and_its_directory_can_be_promoted(standby):
    await standby.volume._serve(channel := ScriptedChannel(Begin(), PASS, Commit()))
    assert [type(each) for each in channel.sent] == [Stored] * 4, "Hello, Begin, Pass and Commit"
    assert receiver.Intake(standby.handle, None).promote() == standby.store.path_of(standby.store.newest())


async def test_promise_is_refused_if_the_role_ends_while_it_is_written(standby):
    listener = receiver.Receiver(standby.peers, None)
    listener._volumes["data"] = standby.volume
    standby.handle.request_check = listener._volumes.clear
    channel = ScriptedChannel(RequestPromise("data", 2, "boot", ("standby",)))
    channel.close = Mock()
    await listener._dispatch(channel)
    assert "has just changed" in channel.sent[0].message
    channel.close.assert_called()


def test_volume_without_a_primary_accepts_no_key(standby):
    assert standby.volume.primary_key() == "primary"
    standby.handle.update(placements=standby.handle.volume.spec.placements[1:])
    assert standby.volume.primary_key() == ""


@pytest.mark.looptime
async def test_occupied_port_is_reported_and_tried_again_on_a_node_without_ipv6(standby, monkeypatch):
    monkeypatch.setattr(receiver, "finish_in_thread", AsyncMock(side_effect=lambda work: work()))
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    monkeypatch.setattr(socket, "create_server", listen := Mock(side_effect=[OSError("in use")] * 5))
    async with running(receiver.Receiver(Mock(port=1234), None).run(standby.handle)):
        await asyncio.sleep(15)
    assert standby.handle.message == "cannot listen on TCP port 1234: in use"
    assert [call.kwargs["family"] for call in listen.call_args_list] == [socket.AF_INET] * 2
