"""Tests the check for command lines that the CLI would reject."""

import pytest

from tools.stale_commands import find_mistakes


@pytest.mark.parametrize(
    ("text", "right", "wrong"),
    [
        ("edgekube runs `edgekube {} list`.", "token", "ticket"),
        ('"Run: edgekube token "\n    f"{} {{name}}"', "remove", "drop"),
        ("edgekube token add --{}=1h > token", "ttl", "life"),
        ("$(PYTHON) -m edgekube.cli.main {} $(FLAGS)", "admin bundle", "bundle"),
        ("argv: [edgekube, admin, etcd, {}]", "list", "members"),
        ('cluster.edgekube("token", "{}", name)', "remove", "drop"),
    ],
)
def test_only_the_wrong_command_line_is_reported(text, right, wrong):
    assert list(find_mistakes(text.format(right))) == []
    (mistake,) = find_mistakes(text.format(wrong))
    assert wrong in mistake.partition(":")[0]
