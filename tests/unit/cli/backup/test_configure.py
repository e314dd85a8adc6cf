"""Tests the request that `edgekube backup configure` sends."""

import argparse
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest

from edgekube.cli.backup import configure
from edgekube.cli.parsing import UsageError


@pytest.mark.parametrize(
    ("argument", "query"), [("--schedule=0 9 * * *", {"inUse": "true"}), ("/mnt/usb", {})]
)
def test_only_a_named_destination_may_get_a_new_repository(monkeypatch, argument, query):
    settings = {"destination": {"url": "/mnt/usb"}}
    session = Mock(get=lambda _path: settings, client=Mock(send=Mock(return_value=settings)))
    monkeypatch.setattr(configure, "open_backup_session", lambda _options: nullcontext(session))
    monkeypatch.setattr(configure, "list_volumes", lambda _session: [])
    configure.add_configure(parser := argparse.ArgumentParser())
    configure.run_configure(parser.parse_args([argument], argparse.Namespace(namespace="")))
    assert session.client.send.call_args.kwargs["query"] == query


@pytest.mark.parametrize("run", [configure.run_configure, partial(configure.run_disable, None)])
def test_settings_of_the_cluster_cannot_be_changed_for_one_namespace(run):
    with pytest.raises(UsageError, match="apply to all namespaces"):
        run(argparse.Namespace(namespace="shop"))
