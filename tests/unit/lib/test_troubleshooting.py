"""Tests that problems point to troubleshooting sections, and that those sections exist."""

import re

from edgekube.lib.troubleshooting import (
    FOLDER,
    INDEX,
    SECTIONS,
    VOLUME_SECTIONS,
    WORKLOAD_SECTIONS,
    section_of,
    with_pointer,
    without_pointer,
)

from tests.support.paths import REPO_ROOT


def documented_sections():
    """Return the text of each troubleshooting section, by its pointer."""
    found = {}
    for page in sorted((REPO_ROOT / FOLDER).glob("*.md")):
        for title, text in re.findall(r"(?ms)^## ([^\n]+)\n(.*?)(?=^## |\Z)", page.read_text()):
            anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
            found[f"{FOLDER}{page.name}#{anchor}"] = text
    return found


def test_every_section_that_a_problem_points_to_exists():
    pointers = {FOLDER + section for section in (*SECTIONS, *VOLUME_SECTIONS, *WORKLOAD_SECTIONS)}
    assert pointers - documented_sections().keys() == set()
    assert (REPO_ROOT / INDEX).is_file()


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


def test_each_reason_has_only_one_section():
    for sections in (SECTIONS, VOLUME_SECTIONS, WORKLOAD_SECTIONS):
        reasons = [reason for each in sections.values() for reason in each]
        assert sorted(reasons) == sorted(set(reasons))


def test_each_quoted_problem_points_to_the_section_that_quotes_it():
    quoted = [
        (reason, pointer)
        for pointer, text in documented_sections().items()
        for reason in re.findall(r"(?m)^(?:FAIL|WARN) (\w+):", text)
    ]
    assert quoted
    assert [(reason, pointer) for reason, pointer in quoted if section_of(reason) != pointer] == []


def test_node_and_workload_problems_with_the_same_name_have_different_sections():
    assert section_of("NotReady") == "docs/troubleshooting/nodes.md#a-node-is-not-ready"
    assert (
        section_of("NotReady", WORKLOAD_SECTIONS)
        == "docs/troubleshooting/pods.md#a-pod-does-not-become-ready"
    )


def test_pointer_is_appended_to_a_message_and_can_be_removed():
    message = with_pointer("the disk is full", "DiskPressure")
    assert message == "the disk is full (see docs/troubleshooting/nodes.md#a-disk-is-full)"
    assert without_pointer(message) == "the disk is full"


def test_unknown_reason_points_to_the_index_and_leaves_messages_unchanged():
    assert section_of("KernelDeadlock") == "docs/troubleshooting/README.md"
    assert with_pointer("a task hangs", "KernelDeadlock") == "a task hangs"
