"""Tests which data `edgekube backup remove --prune` offers to delete."""

import argparse
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import Backup, BackupList
from edgekube.api.edge.volume_inventories import HeldData, Holding
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.cli.backup import prune
from edgekube.cli.backup.prune import data_on_nodes, old_backups, unclaimed
from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.requests import VolumeError
from tests.support.controllers.local_volumes import TIME, volume


@pytest.mark.parametrize(
    ("state", "online", "count"), [("Ready", "ab", 1), ("Missing", "ab", 0), ("Ready", "b", 0)]
)
def test_set_aside_data_stays_while_it_may_be_the_only_data(state, online, count):
    current = volume(reports={"a": {"state": state}, "b": {"setAsidePaths": ["/1"]}})
    assert len(list(data_on_nodes(current, online))) == count


def test_older_half_of_the_backups_never_includes_the_only_one():
    backups = [Backup(id=each, time="", volume=each[0]) for each in ("a1", "a2", "a3", "b1")]
    assert [each.body for each in old_backups(backups)] == [{"volume": "a", "backups": ["a1"]}]


def test_unclaimed_data_stays_while_it_may_be_the_newest():
    held = [Holding("c", HeldData(path="/ssd/pvc-1_shop_db", epoch=4))]
    assert unclaimed(held, volume()).body["spec"]["placements"][-1]["role"] == "Deleted"
    for current in (volume(epoch=3), volume(review={})):
        with pytest.raises(VolumeError, match="may have the newest data"):
            unclaimed(held, current)


@pytest.mark.parametrize(
    ("names", "only", "node", "expected"),
    [
        (["shop/db"], ["unclaimed"], None, ["Deleted"]),
        ([], ["backups"], None, ["old-backup"]),
        ([], ["set-aside", "retained"], "b", ["b:/1", "b:/2", "hours"]),
        (["/2"], None, "b", ["b:/2"]),
    ],
)
def test_remedy_deletes_only_the_data_that_its_problem_names(monkeypatch, names, only, node, expected):
    reports = {"a": {"setAsidePaths": ["/2"]}, "b": {"setAsidePaths": ["/1", "/2"]}}
    backups = tuple(Backup(id=each, time="", volume="pvc-1") for each in ("old-backup", "new"))
    held = Holding("c", HeldData(path="/ssd/pvc-2_shop_db", epoch=4))
    monkeypatch.setattr(
        prune, "list_volumes", lambda _: [volume(reports=reports), volume(retention={"since": TIME})]
    )
    monkeypatch.setattr(prune, "list_unclaimed", lambda _: [held])
    monkeypatch.setattr(prune, "read_configuration", lambda _: Mock(max_size_bytes=1))
    monkeypatch.setattr(prune.catalog, "list_backups", lambda _: BackupList(items=backups, size_bytes=2))
    online = {"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    session = Mock(namespace="shop", get=lambda _: {"items": [online]})
    prune.prune(session, names, options=argparse.Namespace(only=only, node=node, yes=True, namespace=""))
    everything = ("Deleted", "old-backup", "a:/2", "b:/1", "b:/2", "hours")
    assert [each for each in everything if each in str(session.mock_calls)] == expected


@pytest.mark.parametrize("is_at_limit", [False, True])
def test_backups_of_the_server_are_pruned_if_their_images_are_at_the_limit(monkeypatch, is_at_limit):
    backups = tuple(Backup(id=each, time="") for each in ("old", "new"))
    listed = BackupList(items=backups)
    problems = Mock(items=[Mock(reason="BackupsOverLimit" if is_at_limit else "BackupFailed")])
    monkeypatch.setattr(prune, "read_problems", lambda *_: (problems, ""))
    monkeypatch.setattr(prune, "read_configuration", lambda _: Mock(max_size_bytes=1))
    monkeypatch.setattr(prune.catalog, "list_backups", lambda _: listed)
    session = Mock(get=lambda _: {"items": []})
    prune.prune(session, [], options=argparse.Namespace(only=["backups"], node=None, yes=True, namespace=""))
    assert session.client.send.called == is_at_limit


@pytest.mark.parametrize(
    ("namespace", "expected"), [("", ["shop", "shop2"]), ("shop", ["shop"]), ("empty", []), ("shpo", None)]
)
def test_namespace_limits_what_is_pruned(monkeypatch, namespace, expected):
    volumes = [
        replace(volume(retention={"since": TIME}, claimNamespace=each), metadata=ObjectMeta(name=each))
        for each in ("shop", "shop2")
    ]
    monkeypatch.setattr(prune, "list_volumes", lambda _: volumes)
    session = Mock(get=lambda _: {"items": []}, names=lambda _: ["shop", "empty"])
    options = argparse.Namespace(only=["retained"], node=None, yes=True, namespace=namespace)
    with pytest.raises(UsageError, match="shpo") if expected is None else nullcontext():
        prune.prune(session, [], options=options)
    assert [call.args[0].rpartition("/")[2] for call in session.patch.mock_calls] == (expected or [])
