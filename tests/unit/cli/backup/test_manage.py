"""Tests how `edgekube backup add` waits for the backups of volumes."""

from unittest.mock import Mock

import pytest

from edgekube.api.errors import ServiceUnavailable, Timeout
from edgekube.cli.backup import manage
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
