"""Tests how `edgekube backup add` waits for the backups of volumes, and when other commands suggest it."""

from contextlib import nullcontext
from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.edge.backups import BACKUPS_PATH, CONFIGURATION_PATH
from edgekube.api.errors import ServiceUnavailable, Timeout
from edgekube.cli.backup import manage
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session
from edgekube.client.errors import Unreachable
from tests.support.memory_backups import volume


def back_up(monkeypatch, *responses, timeout_seconds):
    monkeypatch.setattr(manage, "POLL_SECONDS", 0)
    monkeypatch.setattr(manage, "list_volumes", Mock(side_effect=[[volume()], *responses]))
    return manage._back_up_volumes(Mock(), [volume()], timeout_seconds=timeout_seconds)


@pytest.mark.parametrize("error", [Unreachable, ServiceUnavailable, Timeout])
def test_wait_continues_while_the_server_restarts(monkeypatch, error):
    finished = volume(backup={"id": "abc", "request": "now"})
    assert back_up(monkeypatch, error("injected"), [finished], timeout_seconds=0) == []


def test_outage_until_the_timeout_is_a_failure(monkeypatch):
    failures = back_up(monkeypatch, Unreachable("injected"), timeout_seconds=1e-9)
    assert failures == ["injected. The backup stays requested"]


@pytest.mark.parametrize(
    ("words", "url", "advice"),
    [
        ([], "/backups", "run: edgekube backup add"),
        (["server"], "", "run: edgekube backup add server"),
        (["db"], "/backups", "run: edgekube backup add shop/db"),
        (["-n", "shop"], "/backups", "run: edgekube backup add --namespace shop"),
        (["-n", "shop"], "", "run: edgekube backup configure DESTINATION"),
        (["-n", "empty"], "/backups", "empty has no local-path volume to back up"),
        (["unbound"], "/backups", "It gets one when its first pod is scheduled"),
    ],
)
def test_advice_without_backups_works_for_the_selection(monkeypatch, capsys, words, url, advice):
    stored = msgspec.to_builtins(volume(claimNamespace="shop", claimName="db"))
    claims = [
        {"metadata": {"namespace": "shop", "name": name}, "spec": {"volumeName": bound}}
        for name, bound in (("db", "pv"), ("unbound", ""))
    ]
    responses = {
        BACKUPS_PATH: {},
        CONFIGURATION_PATH: {"destination": {"url": url}},
        "namespaces": {"items": [{"metadata": {"name": name}} for name in ("shop", "empty")]},
        "persistentvolumeclaims": {"items": claims},
        "localvolumes": {"items": [stored]},
        "pv": stored,
    }
    client = Mock(get=lambda path, *_, **_options: responses.get(path, responses.get(path.split("/")[-1])))
    monkeypatch.setattr(manage.catalog, "open_backup_session", lambda _: nullcontext(Session(client, "shop")))
    assert run(["backup", "list", *words]) == 0
    assert "".join(capsys.readouterr()).rstrip(".\n").endswith(advice)
    with pytest.raises(UsageError, match=rf"{advice}\.?$"):
        run(["backup", "verify", *words])


def test_list_without_a_server_suggests_no_command_that_needs_one(monkeypatch, capsys):
    monkeypatch.setattr(manage.server, "read_without_server", lambda _options: [])
    assert run(["backup", "list", "--from", "/backups"]) == 0
    assert "".join(capsys.readouterr()) == "There is no backup yet.\n"
