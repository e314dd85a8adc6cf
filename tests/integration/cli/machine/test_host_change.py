"""Tests what the carrier passes to upgrade.sh, which is replaced by a program that logs its arguments."""

import os
from unittest.mock import Mock

import pytest

from edgekube.api.edge.host_changes import Change, Request
from edgekube.cli.machine import host_change
from edgekube.host.service.upgrade_status import UpgradeStatus
from edgekube.install.settings import Settings

SCRIPT = """#!/bin/sh
echo "$2 signature=$EDGEKUBE_REQUIRE_SIGNATURE confirmation=$EDGEKUBE_REQUIRE_CONFIRMATION" >> "$0.log"
[ "$2" != start-settings ] || cat "$3" >> "$0.log"
"""


@pytest.fixture
def apply(tmp_path, monkeypatch):
    """Return a function that takes two steps on a server with version 2, and returns the log."""
    log = tmp_path / "sh.log"
    log.touch()
    (tmp_path / "sh").write_text(SCRIPT)
    (tmp_path / "sh").chmod(0o755)
    (tmp_path / "package").mkdir()
    for version in "13":
        (tmp_path / f"package/edgekube_{version}_arm64.deb").touch()
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(host_change, "JOURNAL", tmp_path / "journal")
    monkeypatch.setattr(host_change, "package_version", lambda: "2")
    monkeypatch.setattr(host_change, "save_snapshot", lambda: log.write_text("snapshot\n"))
    monkeypatch.setattr(host_change.settings, "load", lambda: Settings("both"))

    def run(*, has_just_joined=False, **fields):
        if not has_just_joined:
            assert host_change.take_step(Request(series="1"), pod="idle", container=tmp_path) == 0
        request = Request(series="1", changes=(Change(id="1", **fields),))
        for _ in range(2):
            host_change.take_step(request, pod="next", container=tmp_path)
        return log.read_text()

    return run


def test_upgrade_starts_once_after_a_snapshot_and_requires_a_signature(apply):
    assert apply(kind="package", name="3-9 3") == "snapshot\nstart signature=1 confirmation=1\n"


@pytest.mark.parametrize(("has_just_joined", "text"), [(True, "has all"), (False, "is not downgraded")])
def test_newer_machine_is_not_downgraded(apply, capsys, has_just_joined, text):
    assert apply(kind="package", name="1", has_just_joined=has_just_joined) == ""
    assert text in capsys.readouterr().out.splitlines()[-1]


def test_package_of_another_version_is_refused(apply, capsys):
    assert apply(kind="package", name="4") == ""
    assert "has no package" in capsys.readouterr().out


def test_server_takes_settings_but_not_the_address_of_a_server(apply):
    log = apply(kind="settings", settings={"max-pods": ("7",), "server": ("https://other:6443",)})
    assert log.endswith("role: both\nmax-pods: 7\n")


def test_invalid_setting_changes_nothing(apply, capsys):
    assert apply(kind="settings", settings={"max-pods": ("many",)}) == ""
    assert "max-pods" in capsys.readouterr().out


@pytest.fixture
def succeeding(monkeypatch):
    status = UpgradeStatus(
        state="succeeded", change_id="1", kind="", old_version="", new_version="", reason=""
    )
    monkeypatch.setattr(host_change.upgrade_status, "load", lambda: status)


def withdraw(folder):
    return host_change.take_step(Request(series="1"), pod="last", container=folder)


@pytest.mark.usefixtures("succeeding")
def test_undo_restores_only_its_own_settings(apply, monkeypatch, tmp_path):
    apply(kind="settings", settings={"max-pods": ("7",)})
    edited = Settings("both", {"max-pods": 7, "verbose": True})
    monkeypatch.setattr(host_change.settings, "load", lambda: edited)
    withdraw(tmp_path)
    undo = (tmp_path / "sh.log").read_text().partition("confirmation=\n")[2]
    assert undo.endswith("role: both\nverbose: true\n")


@pytest.mark.usefixtures("succeeding")
@pytest.mark.parametrize("kind", ["package", "settings"])
def test_change_that_the_owner_has_reverted_needs_no_undo(apply, tmp_path, kind):
    log = apply(kind=kind, name="3", settings={"max-pods": ("7",)})
    withdraw(tmp_path)
    assert withdraw(tmp_path) == 0
    assert (tmp_path / "sh.log").read_text() == log


@pytest.mark.usefixtures("succeeding", "apply")
def test_version_that_cannot_plan_an_undo_is_not_confirmed(monkeypatch, tmp_path):
    monkeypatch.setattr(host_change.upgrade_status, "is_in_progress", lambda: True)
    monkeypatch.setattr(host_change, "UNCONFIRMED", tmp_path / "unconfirmed")
    monkeypatch.setattr(host_change.plan, "plan", Mock(side_effect=[NameError, None]))
    host_change.UNCONFIRMED.touch()
    with pytest.raises(NameError):
        withdraw(tmp_path)
    assert host_change.UNCONFIRMED.exists()
    withdraw(tmp_path)
    assert not host_change.UNCONFIRMED.exists()
