"""Tests that the stale name check reports each kind of broken reference and accepts names that exist."""

import pytest

from tools.stale_names import Reference, find_stale_names, main

PROJECT = {
    "edgekube/store/__init__.py": "",
    "edgekube/store/sqlite/__init__.py": "",
    "edgekube/store/base.py": """
class StoreError(Exception): ...
class KeyExists(StoreError): ...
class Record:
    def read_value(self):
        return "known_string"
""",
}
FUNCTION = 'def read(key, *rest):\n    """Read a key.\n\n    {section}:\n        {name}: Text.\n    """\n'


@pytest.mark.parametrize(
    ("path", "template", "existing", "stale"),
    [
        ("a.py", '"""See `{name}`."""', "read_value", "read_other"),
        ("a.py", "# See `{name}()`.", "read_value", "read_other"),
        ("a.py", "# See `Record.{name}`.", "read_value", "read_other"),
        ("a.py", "# See `{name}`.", "Record", "Entry"),
        ("a.py", "# See `{name}`.", "known_string", "unknown_string"),
        ("a.py", '"""This can end in {name}."""', "StoreError", "DiskError"),
        ("a.py", "# This can end in {name}.", "ValueError", "DiskError"),
        ("a.py", '"""Raise {name} on a conflict."""', "KeyExists", "KeyTaken"),
        ("a.py", FUNCTION.replace("{section}", "Raises"), "KeyExists", "Taken"),
        ("a.py", FUNCTION.replace("{section}", "Args"), "key", "read_value"),
        ("a.py", FUNCTION.replace("{section}", "Args").replace("{name}", "*{name}"), "rest", "others"),
        ("a.py", "# See {name}.", "store/base.py", "sqlite/base.py"),
        ("a.md", "See {name}.", "edgekube/store/base.py", "edgekube/store/gone.py"),
        ("a.py", "# See {name}.", "edgekube.store.base", "edgekube.gone.base"),
        ("a.md", "See {name}.", "edgekube.store.sqlite", "edgekube.store.gone"),
        ("a.md", "See {name}.", "edgekube.store.base.Record", "edgekube.store.base.Entry"),
    ],
)
def test_stale_reference_linter_does_not_report_names_that_exist(path, template, existing, stale):
    assert find_stale_names({**PROJECT, path: template.format(name=existing)}) == []
    found = find_stale_names({**PROJECT, path: template.format(name=stale)})
    assert [(reference.path, reference.name) for reference in found] == [(path, stale)]


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("a.py", "# Run `kubectl`."),
        ("a.py", "# The kernel calls tcp_close."),
        ("a.md", "Set `some_variable`."),
        ("a.md", "Open edgekube.example.com."),
    ],
)
def test_stale_reference_linter_ignores_names_from_other_projects(path, text):
    assert find_stale_names({**PROJECT, path: text}) == []


def test_stale_reference_linter_does_not_count_comments_as_definitions():
    files = {"b.py": "\n# See `old_name`.", "a.py": '"""See `old_name`."""'}
    assert find_stale_names(files) == [Reference("a.py", 1, "old_name"), Reference("b.py", 2, "old_name")]


def test_stale_reference_linter_prints_a_missing_file_and_exits_with_status_1(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "README.md").write_text("# Title\nSee tools/build.py.\n")
    assert main() == 1
    assert capsys.readouterr().out == "README.md:2: `tools/build.py` does not exist\n"

    (tmp_path / "tools").mkdir()
    (tmp_path / "tools" / "build.py").touch()
    assert main() == 0
    assert capsys.readouterr().out == ""
