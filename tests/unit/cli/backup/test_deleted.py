"""Tests which retained volume `edgekube backup restore` selects."""

import pytest
from msgspec.structs import replace

from edgekube.cli.backup.deleted import select_retained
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
