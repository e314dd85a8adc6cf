"""Test the confirmation prompt and the order of the steps of `edgekube uninstall`."""

import io
from argparse import ArgumentParser, Namespace
from pathlib import Path
from unittest.mock import Mock

import pytest

from edgekube.cli.machine import uninstall
from edgekube.cli.parsing import UsageError
from edgekube.install.steps import Action


@pytest.mark.parametrize(("is_only_node", "owner"), [(True, "this node's"), (False, "the cluster's")])
def test_confirmation_names_the_owner_of_the_data(monkeypatch, is_only_node, owner):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(UsageError, match=f"This deletes {owner} keys"):
        uninstall._confirm(Namespace(yes=False), Path("/data"), labs=[], is_only_node=is_only_node)


def test_labs_stop_before_the_folders_that_they_use_are_removed(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    done = []
    removal = Action("remove the folders", lambda: done.append("folders"))
    monkeypatch.setattr(uninstall, "LABS", tmp_path)
    for name in ("need_root", "settings", "installation"):
        monkeypatch.setattr(uninstall, name, Mock())
    monkeypatch.setattr(uninstall, "plan_uninstall", Mock(return_value=[removal]))
    monkeypatch.setattr(uninstall, "plan_program_removal", Mock(return_value=[]))
    monkeypatch.setattr(uninstall.lab, "stop_lab", lambda _path, name, **_: done.append(name))
    parser = ArgumentParser()
    uninstall.add(parser)

    uninstall.run(parser.parse_args(["--yes"]))

    assert done == ["home", "folders"]
