"""Tests that a primary commits only consistent copies. The standby, rsync and the freezer are simulated."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Commit,
    CopyError,
    Directory,
    Exited,
    Failed,
    Pass,
)
from edgekube.agent.kubelet.local_volumes.standby.sender import Sender
from edgekube.agent.kubelet.volumes.base import VolumeError
from tests.support.kubelet.copy_channel import ScriptedChannel
from tests.support.kubelet.standby import Handle
from tests.support.tables import cases

QUIET = "quiet"
WRITE = "write"
CREATED = Directory("first")


class Primary:
    """A volume with the files `busy` and `idle`, and two pods."""

    def __init__(self, folder, monkeypatch):
        self.handle = Handle(folder)
        self.handle.pods = {"1": "/pod1", "2": "/pod2"}
        self.handle.directory.mkdir()
        for name in ("busy", "idle"):
            (self.handle.directory / name).touch()
        self.frozen_now = ()
        self.frozen_in_passes = []
        self.sender = Sender(self.handle, "standby", peers=self, freezer=self)
        monkeypatch.setattr(rsync, "require_rsync", Mock())
        monkeypatch.setattr(rsync, "send", self.run_pass)

    async def copy(self, *passes, newest="", base="", response=CREATED):
        """Make a copy. Each pass is the pods' activity and rsync's exit code."""
        self.passes = list(passes)
        self.channel = ScriptedChannel(Directory(newest), Directory(base), response)
        return await self.sender.copy()

    async def connect(self, _node):
        return self.channel

    @contextlib.asynccontextmanager
    async def frozen(self, cgroups, *, limit_seconds):
        assert limit_seconds <= 30
        self.frozen_now = cgroups
        yield
        self.frozen_now = ()

    async def run_pass(self, _channel, _directory):
        activity, code = self.passes.pop(0)
        self.frozen_in_passes.append(self.frozen_now)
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
    "passes, compared",
    {
        "no change": ([(QUIET, 0)], [2]),
        "change": ([(WRITE, 0), (QUIET, 0)], [2, 1]),
        "file vanished": ([(WRITE, 24), (QUIET, 0)], [2, 1]),
        "partial transfer proves nothing": ([(WRITE, 23), (QUIET, 0)], [2, 2]),
    },
)
async def test_pass_with_a_change_is_repeated_while_all_pods_are_frozen(primary, passes, compared):
    await primary.copy(*passes)
    assert (primary.compared_files(), primary.channel.sent[-1]) == (compared, Commit())
    assert primary.frozen_in_passes == [(), ("/pod1", "/pod2")][: len(passes)]


@cases(
    "passes, error",
    {
        "rsync fails": ([(QUIET, 23)], "exit code 23"),
        "no freeze for a broken connection": ([(WRITE, 12)], "exit code 12"),
        "rsync fails in the freeze": ([(WRITE, 0), (QUIET, 24)], "exit code 24"),
        "change in the freeze": ([(WRITE, 0), (WRITE, 0)], "changed although its pods were frozen"),
    },
)
async def test_incomplete_or_inconsistent_copy_is_not_committed(primary, passes, error):
    with pytest.raises(CopyError, match=error):
        await primary.copy(*passes)
    assert Commit() not in primary.channel.sent
    assert primary.sender.is_copy_missing
    await primary.copy((QUIET, 0))
    assert not primary.sender.is_copy_missing


@pytest.mark.parametrize("passes", [0, 1])
async def test_volume_that_has_lost_its_data_does_not_overwrite_the_copy(primary, passes):
    def verify():
        if len(primary.frozen_in_passes) == passes:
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
    await primary.copy((QUIET, 0), response=Directory("first", duplicate_id="second"))
    primary.write()
    with pytest.raises(CopyError, match="exit code 23"):
        await primary.copy((QUIET, 23), newest="second", base="first")
    await primary.copy((QUIET, 0), newest="second", base="first")
    assert primary.compared_files() == [2]
