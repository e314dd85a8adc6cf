"""Tests that a primary commits only consistent copies of a directory. The standby and rsync are simulated."""

from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Commit,
    CopyError,
    Exited,
    Failed,
    Pass,
    Stored,
)
from edgekube.agent.kubelet.local_volumes.standby.sender import Sender
from edgekube.agent.kubelet.volumes.base import VolumeError
from tests.support.kubelet.copy_channel import ScriptedChannel
from tests.support.kubelet.standby import Handle
from tests.support.tables import cases

QUIET = "quiet"
WRITE = "write"
CREATED = Stored("first")


class Primary:
    """A volume with the files `busy` and `idle` during a move."""

    def __init__(self, folder, monkeypatch):
        self.handle = Handle(folder)
        self.handle.update(handover="move")
        self.handle.directory.mkdir()
        for name in ("busy", "idle"):
            (self.handle.directory / name).touch()
        self.passes = 0
        self.sender = Sender(self.handle, "standby", peers=self, snapshotter=Mock())
        monkeypatch.setattr(rsync, "require_rsync", Mock())
        monkeypatch.setattr(rsync, "send", self.run_pass)

    async def copy(self, outcome, *, newest="", base="", response=CREATED):
        """Run a pass. The outcome is the activity of a writer and rsync's exit code."""
        self.outcome = outcome
        self.channel = ScriptedChannel(Stored(newest), Stored(base), Stored("partial"), response)
        return await self.sender.copy()

    async def connect(self, _node):
        return self.channel

    async def run_pass(self, _channel, _directory, **_options):
        activity, code = self.outcome
        self.passes += 1
        if activity == WRITE:
            self.write()
        return Exited(code, "")

    def write(self):
        with (self.handle.directory / "busy").open("a") as file:
            file.write("x")

    def compared_files(self):
        return [len(each.changed) // 8 for each in self.channel.sent if isinstance(each, Pass)]


@pytest.fixture
async def primary(tmp_path, monkeypatch):
    return Primary(tmp_path, monkeypatch)


@cases(
    "outcome, compared",
    {
        "no change": ((QUIET, 0), 0),
        "change": ((WRITE, 0), 1),
        "file vanished": ((WRITE, 24), 1),
        "partial transfer proves nothing": ((WRITE, 23), 2),
    },
)
async def test_pass_while_a_pod_runs_only_shortens_the_final_pass(primary, outcome, compared):
    primary.handle.pods = {"1": "/pod1"}
    await primary.copy(outcome)
    assert Commit() not in primary.channel.sent
    primary.handle.pods = {}
    await primary.copy((QUIET, 0), base="partial")
    assert (primary.compared_files(), primary.channel.sent[-1]) == ([compared], Commit())


@cases(
    "outcome, error",
    {
        "rsync fails": ((QUIET, 23), "exit code 23"),
        "file vanished": ((QUIET, 24), "exit code 24"),
        "another writer": ((WRITE, 0), "another program still writes"),
    },
)
async def test_incomplete_or_inconsistent_copy_is_not_committed(primary, outcome, error):
    with pytest.raises(CopyError, match=error):
        await primary.copy(outcome)
    assert Commit() not in primary.channel.sent
    assert primary.sender.is_copy_missing
    await primary.copy((QUIET, 0))
    assert not primary.sender.is_copy_missing


@pytest.mark.parametrize("passes", [0, 1])
async def test_volume_that_has_lost_its_data_does_not_overwrite_the_copy(primary, passes):
    def verify():
        if primary.passes == passes:
            raise VolumeError("missing")

    primary.handle.verify = AsyncMock(side_effect=verify)
    with pytest.raises(VolumeError):
        await primary.copy((QUIET, 0))
    assert Commit() not in primary.channel.sent


async def test_copy_counts_only_after_the_standby_has_confirmed_it(primary):
    with pytest.raises(CopyError, match=r"^disk error$"):
        await primary.copy((QUIET, 0), response=Failed("disk error"))


@cases(
    "writes, standby, compared",
    {
        "nothing has changed": (False, {"newest": "first"}, []),
        "volume has changed": (True, {"newest": "first", "base": "first"}, [1]),
        "reused directory is unknown": (True, {"newest": "first"}, [2]),
        "copy was damaged": (False, {"newest": "other"}, [2]),
        "copy was lost": (False, {}, [2]),
    },
)
async def test_file_is_skipped_only_if_the_standby_certainly_has_it(primary, writes, standby, compared):
    await primary.copy((QUIET, 0))
    if writes:
        primary.write()
    result = await primary.copy((QUIET, 0), **standby)
    assert (primary.compared_files(), result.was_unchanged) == (compared, not compared)


async def test_directory_that_a_failed_copy_has_written_to_is_compared_completely(primary):
    await primary.copy((QUIET, 0))
    primary.write()
    with pytest.raises(CopyError, match="exit code 23"):
        await primary.copy((QUIET, 23), newest="second", base="first")
    await primary.copy((QUIET, 0), newest="second", base="first")
    assert primary.compared_files() == [2]


@pytest.mark.parametrize(("handover", "sent"), [("", [Begin, Pass]), ("move", [Begin, Pass, Commit])])
async def test_directory_without_pods_is_committed_only_during_the_handover(primary, handover, sent):
    primary.handle.update(handover=handover)
    await primary.copy((QUIET, 0))
    assert [type(each) for each in primary.channel.sent[1:]] == sent
