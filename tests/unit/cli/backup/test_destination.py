"""Tests how the credentials of a backup destination are read."""

import pytest

from edgekube.cli.backup.destination import add_destination_options, read_destination
from edgekube.cli.parsing import Parser, UsageError


def destination(*words):
    parser = Parser()
    add_destination_options(parser)
    return read_destination(parser.parse(words))


def test_s3_takes_its_credentials_from_the_environment(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    found = destination("s3:https://s3.example.com/bucket")
    assert (found.access_key_id, found.secret_access_key) == ("id", "secret")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(UsageError, match="AWS_SECRET_ACCESS_KEY"):
        destination("s3:https://s3.example.com/bucket")
