"""Tests the warning of `edgekube volume use-data`."""

import argparse
from unittest.mock import Mock

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.cli.volume import held_data
from tests.support.controllers.local_volumes import volume


@pytest.mark.parametrize("volumes", [[], [volume()]])
def test_owner_is_warned_about_the_loss_and_about_a_second_writer(monkeypatch, volumes):
    inventory = {"metadata": {"name": "a"}, "status": {"data": [{"path": "/ssd/pvc-1_shop_db"}]}}
    session = Mock(namespace="shop", get=lambda path: {"items": [inventory] if "inventories" in path else []})
    monkeypatch.setattr(held_data, "list_volumes", lambda _: volumes)
    monkeypatch.setattr(held_data, "with_siblings", lambda *_: volumes)
    with pytest.raises(UsageError, match=r"without the changes.*runs twice"):
        held_data.run_use_data(session, argparse.Namespace(claim="db", node="a", yes=False))
    assert not session.patch.called


@pytest.mark.parametrize(
    ("sibling", "warning"),
    [
        ({"review": {}}, "shares a pod with logs. Select a for that claim too"),
        ({"roles": {"a": "Retired", "b": "Primary"}}, "logs, which uses the data on b.*different moments"),
        ({}, r"^(?!.*shares a pod)"),
    ],
)
def test_owner_is_warned_before_splitting_the_volumes_of_a_pod(monkeypatch, sibling, warning):
    inventory = {"metadata": {"name": "a"}, "status": {"data": [{"path": "/ssd/pvc-1_shop_db"}]}}
    session = Mock(namespace="shop", get=lambda _path: {"items": [inventory]})
    monkeypatch.setattr(held_data, "list_volumes", lambda _: [volume()])
    monkeypatch.setattr(
        held_data, "with_siblings", lambda *_: [volume(), volume(claimName="logs", **sibling)]
    )
    with pytest.raises(UsageError, match=f"(?s){warning}"):
        held_data.run_use_data(session, argparse.Namespace(claim="db", node="a", yes=False))


def test_missing_data_cannot_be_selected():
    data = {"path": "/ssd/pvc-1_shop_db", "isUnreadable": True, "isForgotten": True}
    inventory = {"metadata": {"name": "a"}, "status": {"data": [data]}}
    session = Mock(namespace="shop", get=lambda path: {"items": [inventory] if "inventories" in path else []})
    with pytest.raises(held_data.VolumeError, match="missing or unreadable"):
        held_data.run_use_data(session, argparse.Namespace(claim="db", node="a", yes=True))
    assert not session.patch.called
