"""Tests that the SQLite store keeps its writes when its process is killed."""

import random
import subprocess
import sys

import pytest

from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.apiserver.store.sqlite.writer import REVISION_BLOCK
from tests.support.paths import REPO_ROOT


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


WRITER = REPO_ROOT / "tests/support/store/writer.py"


def killed_run(path, lines):
    """Run a writer process until it has acknowledged `lines` writes, and then kill it.

    Returns:
        The key, revision and step of every acknowledged write.
    """
    with subprocess.Popen([sys.executable, WRITER, path], stdout=subprocess.PIPE) as child:
        output = [child.stdout.readline() for _ in range(lines)]
        child.kill()
        output += child.stdout.readlines()
    fields = [line.decode().split() for line in output if line.endswith(b"\n")]
    return [(key, int(revision), int(step)) for key, revision, step in fields]


async def test_killing_the_store_process_loses_no_acknowledged_write(path):
    rng = random.Random(7)
    revisions = set()
    for _ in range(4):
        acknowledged = killed_run(path, rng.randrange(1, 400))
        assert acknowledged
        fresh = {revision for _, revision, _ in acknowledged}
        assert len(fresh) == len(acknowledged)
        assert min(fresh) > max(revisions, default=0)
        revisions |= fresh
        latest = {
            key: (revision, step) for key, revision, step in sorted(acknowledged, key=lambda ack: ack[1])
        }
        store = SqliteStore(path)
        try:
            for key, (revision, step) in latest.items():
                record = await store.get(key)
                if key.startswith("/volatile/"):
                    assert record is None
                else:
                    # One more write may have been in flight.
                    assert (record.revision, int(record.value)) == (revision, step) or int(
                        record.value
                    ) == step + 1
            assert await store.revision() > max(revisions)
            assert await store.revision() <= max(revisions) + 2 * REVISION_BLOCK
        finally:
            await store.close()
