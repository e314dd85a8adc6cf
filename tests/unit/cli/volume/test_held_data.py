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
    with pytest.raises(UsageError, match=r"without the changes.*runs twice"):
        held_data.run_use_data(session, argparse.Namespace(claim="db", node="a", yes=False))
    assert not session.patch.called
