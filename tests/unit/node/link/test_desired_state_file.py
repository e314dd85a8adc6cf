"""Test that the desired state on disk either loads completely or is marked as incomplete."""

import os
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.node.link.desired_state_file import COMPACTION_SLACK_BYTES, DesiredStateFile, Record
from edgekube.transport.wire import ObjectDelta


def delta(name, version="1", raw=b"{}", path="v1/pods"):
    return ObjectDelta(path, "default", name, version, raw)


def stored(folder):
    found = DesiredStateFile(folder).load()
    return {d.key: d.version for d in found.deltas}, found.complete


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "desired-state"


def test_missing_desired_state_file_loads_as_empty_and_incomplete(folder):
    assert stored(folder) == ({}, False)


def test_desired_state_file_persists_updates_and_deletions(folder):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"), delta("b"))))
    state_file.append(Record(complete=True))
    state_file.append(Record((delta("a", "2"), delta("b", raw=b""))))
    assert stored(folder) == ({"v1/pods/default/a": "2"}, True)
    path = folder / "objects.log"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def write_two_records(folder):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"),), complete=True))
    before = (folder / "objects.log").stat().st_size
    state_file.append(Record((delta("b"),)))
    return folder / "objects.log", before


@given(st.data())
def test_agent_loads_the_old_or_new_desired_state_from_a_truncated_state_file(tmp_path_factory, data):
    folder = tmp_path_factory.mktemp("desired-state")
    path, before = write_two_records(folder)
    size = path.stat().st_size
    os.truncate(path, data.draw(st.integers(before, size)))
    names, complete = stored(folder)
    assert complete
    assert names in ({"v1/pods/default/a": "1"}, {"v1/pods/default/a": "1", "v1/pods/default/b": "1"})
    state_file = DesiredStateFile(folder)
    state_file.load()
    state_file.append(Record((delta("c"),)))
    assert stored(folder)[0].keys() == names.keys() | {"v1/pods/default/c"}


def test_desired_state_file_ignores_trailing_zeros_from_power_cut(folder):
    path, _ = write_two_records(folder)
    with path.open("ab") as file:
        file.write(bytes(500))
    assert stored(folder) == ({"v1/pods/default/a": "1", "v1/pods/default/b": "1"}, True)


def test_corrupt_desired_state_file_is_moved_aside_and_marked_incomplete(folder):
    path, before = write_two_records(folder)
    data = bytearray(path.read_bytes())
    data[before - 3] ^= 0xFF
    path.write_bytes(data)
    assert stored(folder) == ({}, False)
    assert (folder / "objects.damaged").read_bytes() == bytes(data)
    assert stored(folder) == ({}, False)


@given(st.binary(max_size=300))
def test_desired_state_file_is_usable_after_loading_arbitrary_bytes(tmp_path_factory, junk):
    folder = tmp_path_factory.mktemp("desired-state")
    (folder / "objects.log").write_bytes(junk)
    DesiredStateFile(folder).load()
    state_file = DesiredStateFile(folder)
    state_file.load()
    state_file.append(Record((delta("a"),)))
    assert "v1/pods/default/a" in stored(folder)[0]


def test_desired_state_file_compacts_outdated_records(folder):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("keep"),), complete=True))
    for number in range(200):
        state_file.append(Record((delta("big", str(number), bytes(10_000)),)))
    assert (folder / "objects.log").stat().st_size <= 2 * 11_000 + COMPACTION_SLACK_BYTES + 20_000
    assert stored(folder) == ({"v1/pods/default/keep": "1", "v1/pods/default/big": "199"}, True)


def secret(value, version="1", name="s"):
    return delta(name, version, value, path="v1/secrets")


def bytes_on_disk(folder):
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


def test_replaced_or_deleted_secrets_are_overwritten_on_disk(folder):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((secret(b"old-value"), delta("a")), complete=True))
    (file,) = (folder / "secrets").iterdir()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with file.open("rb") as old_blocks:
        state_file.append(Record((secret(b"new-value", "2"),)))
        assert stored(folder) == ({"v1/secrets/default/s": "2", "v1/pods/default/a": "1"}, True)
        assert b"old-value" not in bytes_on_disk(folder) + old_blocks.read()
    (file,) = (folder / "secrets").iterdir()
    with file.open("rb") as old_blocks:
        state_file.append(Record((secret(b"", ""),)))
        assert stored(folder) == ({"v1/pods/default/a": "1"}, True)
        assert b"new-value" not in bytes_on_disk(folder) + old_blocks.read()


@pytest.mark.parametrize("step", ["hardlink_to", "replace", "unlink"])
def test_power_cut_during_secret_update_leaves_exactly_one_version(folder, monkeypatch, step):
    DesiredStateFile(folder).append(Record((secret(b"old-value"),), complete=True))
    with monkeypatch.context() as patch:

        def cut(*_):
            raise KeyboardInterrupt

        patch.setattr(Path, step, cut)
        with pytest.raises(KeyboardInterrupt):
            DesiredStateFile(folder).append(Record((secret(b"new-value", "2"),)))
    found = DesiredStateFile(folder).load().deltas
    assert [each.version for each in found] in (["1"], ["2"])
    assert bytes_on_disk(folder).count(b"-value") == 1
