"""Damages the files of a server that has snapshots, and starts it again."""

import pytest

from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import copy_of
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.snapshots.archive import Snapshots
from edgekube.server.snapshots.recovery import recover_files
from tests.support.file_damage import empty
from tests.support.snapshots import SECRET, put, started_server

OLDER = "snapshot-9-20300101T000000Z"
NEWER = "snapshot-10-19700101T000000Z"


@pytest.fixture
async def paths(tmp_path):
    """Return a stopped server whose Secret has a different value in each snapshot and in the store."""
    paths = ServerPaths(tmp_path / "my data")
    async with started_server(paths) as encryption:
        paths.snapshots.mkdir()
        for name in (OLDER, NEWER):
            await put(encryption.store, SECRET, name.encode())
            (paths.snapshots / name).write_bytes(await Snapshots(encryption, paths.backup_key).take())
        await put(encryption.store, SECRET, b"current")
    return paths


async def secret_after_start(paths):
    async with started_server(paths) as encryption:
        record = await encryption.store.get(SECRET)
        return record and record.value


def lose_both_copies(*files):
    for file in files:
        empty(file)
        empty(copy_of(file))


def problem_at_start(paths):
    with pytest.raises(ProblemError) as refusal:
        recover_files(paths, Problems())
    assert refusal.value.problem.reason == "KeyLost"
    return refusal.value.problem
