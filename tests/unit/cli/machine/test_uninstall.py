"""Test the confirmation prompt of `edgekube uninstall`."""

import io
from argparse import Namespace
from pathlib import Path

import pytest

from edgekube.cli.machine import uninstall
from edgekube.cli.parsing import UsageError


@pytest.mark.parametrize(("is_only_node", "owner"), [(True, "this node's"), (False, "the cluster's")])
def test_confirmation_names_the_owner_of_the_data(monkeypatch, is_only_node, owner):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(UsageError, match=f"This deletes {owner} keys"):
        uninstall._confirm(Namespace(yes=False), Path("/data"), labs=[], is_only_node=is_only_node)
