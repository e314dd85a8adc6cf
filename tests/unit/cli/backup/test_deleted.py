"""Tests which retained volume `edgekube backup restore` selects, and which warnings it prints."""

from argparse import Namespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgekube.api.errors import NotFound
from edgekube.cli.backup.deleted import restore_deleted, select_retained
from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.requests import Claim
from tests.support.controllers.local_volumes import TIME, volume

FIRST = volume(retention={"since": TIME})
SECOND = replace(FIRST, metadata=replace(FIRST.metadata, name="pvc-2"))


def test_claim_that_was_deleted_twice_must_be_selected_by_its_volume():
    assert select_retained("db", [FIRST], claims=[], namespace="shop") == FIRST
    with pytest.raises(UsageError, match="several times"):
        select_retained("db", [FIRST, SECOND], claims=[], namespace="shop")
    assert select_retained("pvc-2", [FIRST, SECOND], claims=[], namespace="shop") == SECOND


def test_restore_into_a_new_claim_mentions_the_retained_data(capsys):
    assert select_retained("db", [FIRST], claims=[Claim("shop", "db", "new")], namespace="shop") is None
    assert "edgekube backup restore pvc-1" in capsys.readouterr().err


def test_interrupted_restore_of_a_namespace_warns_against_repeating_it(capsys):
    session = Mock(namespace="shop")
    session.get.side_effect = NotFound("deleted")
    session.client.send.side_effect = [{"source": "a backup"}, KeyboardInterrupt]
    with pytest.raises(KeyboardInterrupt):
        restore_deleted(session, Namespace(all=True, before=None, to=None, yes=True, timeout=0))
    assert "the restore continues without this command" in capsys.readouterr().err
