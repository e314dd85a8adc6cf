"""Tests that problems point to troubleshooting sections, and that those sections exist."""

import re

from edgekube.lib.problems.catalog import FOLDER, section_of
from tests.support.paths import REPO_ROOT


def documented_sections():
    """Return the text of each troubleshooting section, by its pointer."""
    found = {}
    for page in sorted((REPO_ROOT / FOLDER).glob("*.md")):
        for title, text in re.findall(r"(?ms)^## ([^\n]+)\n(.*?)(?=^## |\Z)", page.read_text()):
            anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
            found[f"{FOLDER}{page.name}#{anchor}"] = text
    return found


def test_every_section_that_an_error_points_to_exists():
    reasons = {
        reason
        for path in (REPO_ROOT / "edgekube").rglob("*.py")
        for value in re.findall(r"problem_reason ?= ?(.*)", path.read_text())
        for reason in re.findall(r'"(\w+)"', value)
    }
    assert {"NotRoot", "NotJoined", "InvalidSettings"} <= reasons
    sections = documented_sections()
    assert {reason for reason in reasons if section_of(reason) not in sections} == set()


def test_each_quoted_problem_points_to_the_section_that_quotes_it():
    quoted = [
        (reason, pointer)
        for pointer, text in documented_sections().items()
        for reason in re.findall(r"(?m)^(?:FAIL|WARN) (\w+):", text)
    ]
    assert quoted
    assert [(reason, pointer) for reason, pointer in quoted if section_of(reason) != pointer] == []
