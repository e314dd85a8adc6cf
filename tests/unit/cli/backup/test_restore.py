"""Tests which backup `edgekube backup restore` selects."""

import argparse

import pytest

from edgekube.api.edge.backups import Backup, BackupList
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec
from edgekube.api.types import meta_v1
from edgekube.cli.backup.restore import add, align, run, select_backup, select_source
from edgekube.cli.parsing import UsageError
from edgekube.lib.clock import parse_time


def volume(**fields):
    spec = LocalVolumeSpec(claim_namespace="shop", claim_name="db", **fields)
    return LocalVolume(metadata=meta_v1.ObjectMeta(name="present"), spec=spec)


def backup(day, source, *, namespace="shop"):
    time = f"2026-05-0{day}T03:00:00Z"
    return Backup(id=f"a{day}ff", time=time, volume=source, claim_namespace=namespace, claim_name="db")


def test_newest_backup_of_the_same_claim_is_selected():
    backups = [backup(1, "present"), backup(2, "present"), backup(3, "other", namespace="blog")]
    assert select_backup(volume(), backups) == backups[1]
    assert select_backup(volume(), backups, before=parse_time("2026-05-02T00:00:00Z")) == backups[0]
    assert select_backup(volume(), backups[2:]) is None


def test_claim_that_was_created_again_gets_the_backup_of_its_last_volume():
    backups = [backup(2, "deleted"), backup(1, "deleted-earlier")]
    assert select_backup(volume(), backups) == backups[0]


def test_backup_of_a_new_volume_does_not_hide_that_of_the_deleted_one():
    backups = [backup(1, "deleted"), backup(2, "present")]
    with pytest.raises(UsageError, match="the deleted volume is a1ff"):
        select_backup(volume(), backups)
    assert select_backup(volume(), backups, before=parse_time("2026-05-02T00:00:00Z")) == backups[0]
    assert select_backup(volume(restored_at="2026-05-02T00:00:00Z"), backups) == backups[1]


@pytest.mark.parametrize("fields", [{"epoch": 7}, {"restored_at": "2026-05-03T00:00:00Z"}])
def test_backup_of_the_new_volume_is_not_selected_after_a_move_or_if_it_precedes_the_restore(fields):
    with pytest.raises(UsageError, match="the deleted volume is a1ff"):
        select_backup(volume(**fields), [backup(1, "deleted"), backup(2, "present")])


def test_invalid_time_is_refused():
    parser = argparse.ArgumentParser(exit_on_error=False)
    add(parser)
    assert parser.parse_args(["--before=1970-01-01T00:01:00Z"]).before == 60
    with pytest.raises(argparse.ArgumentError, match="'yesterday' is not a time"):
        parser.parse_args(["--before=yesterday"])


@pytest.mark.parametrize(
    ("name", "problem"), [("a1ff", "ambiguous"), ("b", "not found"), ("a3ff", "of one volume")]
)
def test_id_must_identify_one_backup_of_a_volume(name, problem):
    other = backup(2, "other", namespace="blog")
    listed = BackupList(items=(other, *(Backup(id=each, time="") for each in ("a1ff0", "a1ff1", "a3ff"))))
    assert select_source("a2ff", listed, volume=volume()) == other
    with pytest.raises(UsageError, match=problem):
        select_source(name, listed, volume=volume())


@pytest.mark.parametrize(
    ("selected", "expected", "warning"),
    [
        ("a2 b2", "a2 b2", ""),
        ("a3 b4", "a2 b2", "has a newer backup"),
        ("a2", "a2", "shares a pod with b"),
        ("a2 b0", "a2 b0", "shares a pod with b"),
    ],
)
def test_volumes_of_a_pod_return_to_one_moment_or_the_user_is_warned(capsys, selected, expected, warning):
    backups = {
        name + moment: Backup(
            id=name + moment, time="", volume=name, claim_name=name, moment=moment, siblings=(other,)
        )
        for name, other, moments in (("a", "b", "123"), ("b", "a", "0124"))
        for moment in moments
    }
    aligned = align([(volume(), backups[each]) for each in selected.split()], list(backups.values()))
    assert [each.id for _, each in aligned] == expected.split()
    printed = capsys.readouterr().err
    assert warning in printed if warning else not printed


@pytest.mark.parametrize(
    "arguments", ["server", "-A", "db --backup a1ff", "db --before 2026-05-04T12:00:00Z"]
)
def test_resume_is_refused_with_arguments_that_select_backups(arguments):
    add(parser := argparse.ArgumentParser())
    with pytest.raises(UsageError, match="--resume requires"):
        run(parser.parse_args([*arguments.split(), "--resume"]))
