"""Test that the desired state on disk either loads completely or is marked as incomplete."""

import errno
import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.link.desired_state_file import DesiredStateFile, Record
from edgekube.lib.filesystem import key_value_log
from edgekube.lib.filesystem.checked import COPIES, copy_of
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.filesystem.key_value_log import COMPACTION_SLACK_BYTES
from edgekube.protocol.wire import ObjectDelta
from tests.support.file_damage import DAMAGES, each_damage, flip_bit
from tests.support.simulation.disks import PageCache, revert


def delta(name, version="1", raw=b"{}", path="v1/pods"):
    return ObjectDelta(path, "default", name, version, raw)


def stored(folder):
    found = DesiredStateFile(folder).load()
    return {d.key: d.version for d in found.deltas}, found.complete


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "desired-state"


def test_agent_without_a_file_of_saved_objects_starts_with_an_empty_state_marked_incomplete(folder):
    assert stored(folder) == ({}, False)


def test_agent_saves_object_updates_and_deletions_to_its_state_file(folder):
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
def test_agent_loads_its_saved_objects_even_if_the_last_write_to_the_file_was_truncated(
    tmp_path_factory, data
):
    folder = tmp_path_factory.mktemp("desired-state")
    path, before = write_two_records(folder)
    size = path.stat().st_size
    os.truncate(path, data.draw(st.integers(before, size)))
    os.truncate(copy_of(path), before)
    names, complete = stored(folder)
    assert complete
    assert names in ({"v1/pods/default/a": "1"}, {"v1/pods/default/a": "1", "v1/pods/default/b": "1"})
    state_file = DesiredStateFile(folder)
    state_file.load()
    state_file.append(Record((delta("c"),)))
    assert stored(folder)[0].keys() == names.keys() | {"v1/pods/default/c"}


def test_agent_ignores_zeros_that_a_power_cut_left_at_the_end_of_its_state_file(folder):
    path, _ = write_two_records(folder)
    with path.open("ab") as file:
        file.write(bytes(500))
    assert stored(folder) == ({"v1/pods/default/a": "1", "v1/pods/default/b": "1"}, True)


@pytest.mark.parametrize("damage", DAMAGES)
def test_any_one_damaged_file_is_restored_from_its_other_copy(folder, damage):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("deleted"), secret(b"value")), complete=True))
    state_file.append(Record((delta("a"), delta("deleted", raw=b""))))
    intact = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert len(intact) == 4
    for path in intact:
        damage(path)
        found = DesiredStateFile(folder).load()
        assert (found.deltas, found.complete) == ((secret(b"value"), delta("a")), True)
        assert {each: each.read_bytes() for each in intact} == intact


def test_state_survives_damage_at_any_offset_of_any_one_file(folder):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("deleted"), secret(b"value")), complete=True))
    state_file.append(Record((delta("a"), delta("deleted", raw=b""))))
    expected = ((secret(b"value"), delta("a")), True, True)
    for path in list(filter(Path.is_file, folder.rglob("*"))):
        for damage in each_damage(path):
            found = DesiredStateFile(folder).load()
            assert (found.deltas, found.complete, found.has_all_secrets) == expected, damage


def test_state_survives_a_power_cut_that_also_destroys_any_one_file(folder, monkeypatch):
    cache = PageCache()
    monkeypatch.setattr(os, "fsync", cache.fsync)
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"), secret(b"value")), complete=True))
    state_file.append(Record((delta("a", "2"),)))
    durable = cache.durable_contents(folder)
    for path in durable:
        revert(folder, durable | {path: b""})
        assert stored(folder) == ({"v1/pods/default/a": "2", "v1/secrets/default/s": "1"}, True), path


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("writes", [0, 1, 2])
def test_state_survives_a_power_cut_during_a_compaction_and_damage_to_any_one_file(
    folder, monkeypatch, writes, damage
):
    def write_until_the_cut(path, data):
        if len(written) < writes:
            write_changed(path, data)
            written.append(path)
        if len(written) == writes:
            raise KeyboardInterrupt

    written = []
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"), delta("big", raw=bytes(2 * COMPACTION_SLACK_BYTES))), True))
    with monkeypatch.context() as patch:
        patch.setattr(key_value_log, "write_changed", write_until_the_cut)
        with pytest.raises(KeyboardInterrupt):
            state_file.append(Record((delta("big", "2"),)))
    after_cut = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    for path in after_cut:
        for each in (folder / "objects.log", *folder.glob("copies/*")):
            each.unlink()
        for each, content in after_cut.items():
            each.write_bytes(content)
        damage(path)
        assert stored(folder) == ({"v1/pods/default/a": "1", "v1/pods/default/big": "2"}, True), path
        assert list(folder.glob("copies/*")) == [copy_of(folder / "objects.log")]


def fill_disk(file, data):
    """Write a record to the first file, and run out of space in the middle of its second copy."""
    is_copy = Path(file.name).parent.name == COPIES
    file.write(data[:10] if is_copy else data)
    if is_copy:
        raise OSError(errno.ENOSPC, "No space left on device")


def test_failed_compaction_does_not_bring_back_an_outdated_copy(folder, monkeypatch):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("big", raw=bytes(2 * COMPACTION_SLACK_BYTES)),), complete=True))
    with monkeypatch.context() as patch:
        patch.setattr(key_value_log, "_write_all", fill_disk)
        patch.setattr(key_value_log, "write_changed", Mock(side_effect=OSError))
        state_file.append(Record((delta("big", "2"),)))
    assert stored(folder) == ({"v1/pods/default/big": "2"}, True)


def test_compaction_durably_sets_the_old_copy_aside_first_and_durably_removes_it_last(folder, monkeypatch):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("big", raw=bytes(2 * COMPACTION_SLACK_BYTES)),), complete=True))
    synced = []

    def record_copies(directory):
        synced.append(sorted(each.name for each in directory.iterdir()))

    monkeypatch.setattr(key_value_log, "sync_folder", record_copies)
    state_file.append(Record((delta("big", "2"),)))
    assert synced == [["objects.log.previous"], ["objects.log"]]


def test_copy_stays_usable_if_a_record_does_not_fit_and_receives_it_later(folder, monkeypatch):
    path = folder / "objects.log"
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"),), complete=True))
    before = path.read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(key_value_log, "_write_all", fill_disk)
        state_file.append(Record((delta("b"),)))
    assert (copy_of(path).read_bytes(), state_file.has_outdated_copy) == (before, True)
    state_file.update_copy()
    assert not state_file.has_outdated_copy
    path.unlink()
    assert stored(folder) == ({"v1/pods/default/a": "1", "v1/pods/default/b": "1"}, True)


def test_no_flipped_bit_in_both_files_yields_a_wrong_state_that_counts_as_complete(folder):
    path, _ = write_two_records(folder)
    intact = path.read_bytes()
    for offset in range(len(intact)):
        for each in (path, copy_of(path)):
            each.write_bytes(intact)
            flip_bit(each, offset)
        found = DesiredStateFile(folder).load()
        assert found.is_damaged and not found.complete
        assert set(found.deltas) <= {delta("a")}


def test_records_that_are_damaged_in_different_files_are_combined(folder):
    path, before = write_two_records(folder)
    flip_bit(path, before - 3)
    flip_bit(copy_of(path), before + 12)
    assert stored(folder) == ({"v1/pods/default/a": "1", "v1/pods/default/b": "1"}, True)


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_while_the_agent_runs_does_not_survive_a_compaction(folder, damage):
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("keep", raw=bytes(100)),), complete=True))
    damage(folder / "objects.log")
    for version in "1234":
        state_file.append(Record((delta("big", version, bytes(COMPACTION_SLACK_BYTES)),)))
    assert stored(folder) == ({"v1/pods/default/keep": "1", "v1/pods/default/big": "4"}, True)


def test_lost_secret_is_remembered_until_the_state_is_complete_again(folder):
    DesiredStateFile(folder).append(Record((secret(b"value"), delta("a")), complete=True))
    for path in filter(Path.is_file, (folder / "secrets").rglob("*")):
        flip_bit(path)
    for _ in range(2):
        state_file = DesiredStateFile(folder)
        found = state_file.load()
        assert (found.deltas, found.complete, found.has_all_secrets) == ((delta("a"),), True, False)
    state_file.append(Record(complete=True))
    assert DesiredStateFile(folder).load().has_all_secrets


@given(st.binary(max_size=300))
def test_agent_can_save_objects_again_after_loading_a_state_file_with_arbitrary_bytes(tmp_path_factory, junk):
    folder = tmp_path_factory.mktemp("desired-state")
    (folder / "objects.log").write_bytes(junk)
    DesiredStateFile(folder).load()
    state_file = DesiredStateFile(folder)
    state_file.load()
    state_file.append(Record((delta("a"),)))
    assert "v1/pods/default/a" in stored(folder)[0]


def test_agent_compacts_its_state_file_by_dropping_outdated_object_versions(folder):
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
    (file,) = (folder / "secrets/copies").iterdir()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with file.open("rb") as old_blocks:
        state_file.append(Record((secret(b"new-value", "2"),)))
        assert stored(folder) == ({"v1/secrets/default/s": "2", "v1/pods/default/a": "1"}, True)
        assert b"old-value" not in bytes_on_disk(folder) + old_blocks.read()
    (file,) = filter(Path.is_file, (folder / "secrets").iterdir())
    with file.open("rb") as old_blocks:
        state_file.append(Record((secret(b"", ""),)))
        assert stored(folder) == ({"v1/pods/default/a": "1"}, True)
        assert b"new-value" not in bytes_on_disk(folder) + old_blocks.read()


@pytest.mark.parametrize("step", ["hardlink_to", "replace", "unlink"])
def test_crash_during_secret_update_leaves_exactly_one_version(folder, monkeypatch, step):
    DesiredStateFile(folder).append(Record((secret(b"old-value"),), complete=True))
    with monkeypatch.context() as patch:

        def cut(*_):
            raise KeyboardInterrupt

        patch.setattr(Path, step, cut)
        with pytest.raises(KeyboardInterrupt):
            DesiredStateFile(folder).append(Record((secret(b"new-value", "2"),)))
    found = DesiredStateFile(folder).load().deltas
    assert [each.version for each in found] in (["1"], ["2"])
    assert bytes_on_disk(folder).count(found[0].raw) == bytes_on_disk(folder).count(b"-value") == 2
