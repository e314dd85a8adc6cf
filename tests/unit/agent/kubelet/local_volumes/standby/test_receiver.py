"""Tests which copies a standby accepts as complete. The primary, rsync and cp are simulated."""

import asyncio
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import receiver, rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Commit,
    CopyError,
    Exited,
    Hello,
    Pass,
)
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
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
        self.volume = receiver._StandbyVolume(self.handle, self.peers)
        self.rsync = AsyncMock(return_value=Exited(0, ""))
        self.cp = AsyncMock(return_value=Mock(exit_code=1))
        record_disk_operations(monkeypatch)
        monkeypatch.setattr(rsync, "require_rsync", Mock())
        monkeypatch.setattr(rsync, "receive", self.rsync)
        monkeypatch.setattr(receiver, "run_program", self.cp)

    async def receive(self, *messages):
        """Serve one connection, and return the number of complete copies."""
        await self.volume._serve(ScriptedChannel(Begin(), *messages))
        return len(self.store.copies())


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


@pytest.mark.parametrize(("epoch", "is_complete", "copies"), [(1, False, 2), (2, True, 2), (3, True, 1)])
async def test_older_epoch_does_not_count_and_a_newer_one_is_not_overwritten(
    standby, epoch, is_complete, copies
):
    standby.store.next_copy(epoch).mkdir()
    await standby.volume.report()
    assert standby.handle.is_complete is is_complete
    assert await standby.receive(PASS, Commit()) == copies
    standby.cp.assert_not_called()


async def test_unreadable_copy_does_not_count(standby):
    standby.store.partial.parent.touch()
    await standby.volume.report()
    assert standby.handle.is_complete is False
    assert "cannot read" in standby.handle.message


@pytest.mark.parametrize("moment", ["announced", "during the pass", "at its end"])
async def test_copy_that_fills_the_disk_is_discarded(standby, monkeypatch, moment):
    async def fill(_channel, _directory):
        assert moment != "announced"
        standby.disk.f_bavail = 0
        if moment == "during the pass":
            await asyncio.Event().wait()
        return Exited(0, "")

    monkeypatch.setattr(receiver, "SPACE_CHECK_SECONDS", 0.001 if moment == "during the pass" else 600)
    standby.rsync.side_effect = fill
    assert await standby.receive(Pass(b"", 10**9 if moment == "announced" else 0), Commit()) == 0
    assert "too full" in standby.handle.message
    assert not standby.store.partial.exists()
    standby.disk.f_bavail = 1000
    standby.rsync.side_effect = None
    assert (await standby.receive(PASS, Commit()), standby.handle.message) == (1, "")


@pytest.mark.parametrize(
    ("code", "blocks", "inodes", "copies"),
    [(0, 101, 100, 2), (1, 101, 100, 1), (0, 100, 100, 1), (0, 101, 99, 1)],
)
async def test_duplicate_of_the_first_copy_is_kept_only_if_it_is_complete_and_fits(
    standby, code, blocks, inodes, copies
):
    def duplicate(*_command, **_options):
        standby.store.partial.mkdir()
        standby.disk.f_favail = inodes
        return Mock(exit_code=code)

    standby.store.begin()
    (standby.store.partial / "rows").write_bytes(b"x" * 5000)
    standby.disk.f_bavail = blocks
    standby.cp.side_effect = duplicate
    assert await standby.receive(PASS, Commit()) == copies
    assert not standby.store.partial.exists()


async def test_changed_files_are_invalidated_before_rsync_runs(standby, monkeypatch):
    invalidate = Mock(side_effect=lambda *_: standby.rsync.assert_not_called() or 0)
    monkeypatch.setattr(receiver, "invalidate", invalidate)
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
    listener = receiver.Receiver(standby.peers)
    listener._volumes["data"] = standby.volume
    standby.volume.offer = Mock()
    channel = ScriptedChannel(hello, peer_key=key)
    await listener._dispatch(channel)
    assert standby.volume.offer.called == (not refusal)
    assert refusal in "".join(each.message for each in channel.sent)


async def test_first_message_must_be_small():
    with pytest.raises(CopyError, match="too large"):
        await receiver.Receiver(None)._dispatch(ScriptedChannel(Hello("x" * 2000, 1)))


async def test_canceled_promotion_waits_until_its_thread_has_stopped_changing_the_disk(standby, monkeypatch):
    done = threading.Event()
    monkeypatch.setattr(CopyStore, "keep_only_newest", lambda _store: done.wait(60))
    task = asyncio.create_task(receiver.promote(standby.handle, None))
    for _ in range(10):
        await asyncio.sleep(0)
        task.cancel()
    has_returned_early = task.done()
    done.set()
    await asyncio.wait([task])
    assert not has_returned_early


async def test_new_connection_replaces_one_that_hangs(standby):
    dead = Mock(send=AsyncMock(), receive=lambda *_: asyncio.Event().wait())
    async with running(standby.volume.run()):
        standby.volume.offer(dead)
        await until(lambda: dead.send.called)
        standby.volume.offer(ScriptedChannel(Begin(), PASS, Commit()))
        await until(lambda: standby.handle.is_complete)
        dead.close.assert_called_once()


@pytest.mark.looptime
async def test_unauthenticated_connection_is_counted_and_has_a_time_limit():
    listener = receiver.Receiver(Mock(accept=lambda *_: asyncio.sleep(600)))
    async with asyncio.timeout(20):
        await listener._admit("socket", "client", limit=(limit := Mock()))
    assert [name for name, *_ in limit.mock_calls] == ["add", "pop"]


async def test_free_space_is_checked_for_as_long_as_a_pass_runs(standby, monkeypatch):
    monkeypatch.setattr(receiver, "SPACE_CHECK_SECONDS", 0)
    monkeypatch.setattr(
        CopyStore, "require_space", Mock(side_effect=[None] * 3 + [receiver.DiskFull("too full")])
    )

    async def run_forever(_channel, _directory):
        await asyncio.Event().wait()

    standby.rsync.side_effect = run_forever
    assert await standby.receive(PASS, Commit()) == 0
    assert "too full" in standby.handle.message
