"""Tests how the URL of a SQLite store is converted to a path."""

import pytest

from edgekube.apiserver.store.sqlite.database_file import path_of


@pytest.mark.parametrize("url", ["sqlite:///var/lib/state.db", "sqlite:////var/lib/state.db"])
def test_path_starts_with_one_slash(url):
    assert str(path_of(url)) == "/var/lib/state.db"
