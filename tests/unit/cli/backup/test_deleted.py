"""Tests which retained volume `edgekube backup restore` selects, and which warnings it prints."""

from argparse import Namespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.errors import Conflict, NotFound, Timeout
from edgekube.cli.backup import deleted
from edgekube.cli.backup.deleted import restore_deleted, select_retained
from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.requests import Claim, VolumeError
from edgekube.client.errors import Unreachable
from tests.support.controllers.local_volumes import TIME, volume
from tests.support.tables import cases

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


PLAN = {"source": "a backup", "namespace": {"metadata": {"name": "shop"}}}
RESULT = {"source": "a backup", "claims": [{"name": "db", "volume": "pvc-1"}]}
ADVICE = "edgekube backup restore --all --namespace shop --resume"
LOST = Unreachable("connection reset")


def options(**changes):
    defaults = {"all": False, "name": "", "backup": "", "before": None, "to": None, "resume": False}
    return Namespace(**defaults | changes, yes=True, timeout=0)


def restore_namespace(responses, *, reads=()):
    session = Mock(namespace="shop")
    session.get.side_effect = [NotFound("deleted"), *reads]
    session.client.send.side_effect = responses
    restore_deleted(session, options(all=True))


@cases(
    "responses, reads, error",
    {
        "Ctrl-C": ([KeyboardInterrupt], [], KeyboardInterrupt),
        "lost connection": ([LOST], [], Unreachable),
        "timeout of a proxy": ([Timeout("HTTP 504")], [], Timeout),
        "foreign response": (["<html>"], [], msgspec.ValidationError),
        "lost connection in the wait for data": ([RESULT], [LOST], Unreachable),
        "lost connection after the wait": ([RESULT], [{"metadata": {}}, LOST], Unreachable),
        "claim without data": ([RESULT | {"claims": [{"name": "db"}]}], [{"items": []}], VolumeError),
    },
)
def test_restore_that_ends_early_names_the_command_that_resumes_it(capsys, responses, reads, error):
    with pytest.raises(error):
        restore_namespace([PLAN, {}, *responses], reads=reads)
    assert ADVICE in capsys.readouterr().err.partition("Warning:")[2]


def test_advice_precedes_the_first_change_because_a_killed_command_prints_nothing(capsys):
    def respond():
        yield PLAN
        assert ADVICE in capsys.readouterr().err
        yield from ({}, {"source": "a backup"})

    restore_namespace(respond(), reads=[{"items": []}])
    assert ADVICE not in capsys.readouterr().err


def test_restore_that_is_known_to_be_incomplete_can_be_resumed(capsys):
    with pytest.raises(VolumeError, match=f"Fix these causes, and run: {ADVICE}"):
        restore_namespace([PLAN, {}, RESULT | {"failures": ["refused"]}])
    assert "Warning" not in capsys.readouterr().err


def test_advice_for_a_claim_can_only_resume(capsys, monkeypatch):
    monkeypatch.setattr(deleted, "list_volumes", lambda _: [FIRST])
    monkeypatch.setattr(deleted, "list_claims", lambda _: [])
    session = Mock(namespace="shop", names=lambda _: ["shop"])
    session.client.send.side_effect = [{"source": "its retained data"}, LOST]
    with pytest.raises(Unreachable):
        restore_deleted(session, options(name="db"))
    assert "edgekube backup restore pvc-1 --resume" in capsys.readouterr().err


UNFINISHED = {"metadata": {"annotations": {"edgekube.io/restore-of": "{}"}}}


@pytest.mark.parametrize("selection", [{"all": True}, {"name": "pvc-1"}, {"name": "db"}])
def test_resuming_a_finished_restore_changes_nothing(capsys, monkeypatch, selection):
    monkeypatch.setattr(deleted, "list_volumes", lambda _: [volume()])
    monkeypatch.setattr(deleted, "list_claims", lambda _: [Claim("shop", "db", "pvc-1")])
    session = Mock(namespace="shop", get=lambda _: {"metadata": {}})
    assert restore_deleted(session, options(resume=True, **selection))
    assert "has no unfinished restore" in capsys.readouterr().out
    session.client.send.assert_not_called()


def test_resuming_succeeds_if_the_first_attempt_finishes_meanwhile(capsys):
    session = Mock(namespace="shop", get=Mock(side_effect=[UNFINISHED, {"metadata": {}}]))
    session.client.send.side_effect = Conflict("the namespace shop exists")
    assert restore_deleted(session, options(all=True, resume=True))
    assert "has no unfinished restore" in capsys.readouterr().out


def test_unfinished_restore_continues_only_with_resume():
    session = Mock(namespace="shop", get=Mock(side_effect=[UNFINISHED, UNFINISHED, {"items": []}]))
    with pytest.raises(UsageError, match=ADVICE):
        restore_deleted(session, options(all=True, before=1.0))
    session.client.send.side_effect = [PLAN, {"source": "a backup"}]
    assert restore_deleted(session, options(all=True, resume=True))


def test_resuming_does_not_start_the_restore_of_a_namespace():
    session = Mock(namespace="shop", get=Mock(side_effect=NotFound("deleted")))
    with pytest.raises(UsageError, match="without --resume"):
        restore_deleted(session, options(all=True, resume=True))
