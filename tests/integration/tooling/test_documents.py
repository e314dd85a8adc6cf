"""Tests that documented commands exist, and that the library table and the page index are complete."""

import functools
import re
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from edgekube.api.edge.problems import LABELS
from edgekube.cli.commands import BY_NAME, build_parser, resolve
from edgekube.cli.kubectl.program import arguments_for
from edgekube.cli.parsing import split_command_name
from edgekube.lib.problems.catalog import CATALOG
from tests.support.paths import REPO_ROOT

DOCUMENTS = [
    "README.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "docs/development/extending.md",
    "docs/development/testing.md",
]


def long_suites():
    """Return the suites and their parts that tools/system-test lists in its usage message."""
    usage = subprocess.run(
        [REPO_ROOT / "tools/system-test"], capture_output=True, text=True, check=False
    ).stderr
    return set(re.findall(r"^  ([\w/]+)$", usage, re.MULTILINE))


def parts_of(name):
    return {each for each in long_suites() if f"{each}/".startswith(f"{name}/")}


def command_lines(name):
    """Yield the arguments of each command in a document's code blocks and inline code."""
    text = (REPO_ROOT / name).read_text()
    fenced = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
    lines = re.findall(r"`([^`\n]+)`", fenced.sub("", text))
    for language, block in fenced.findall(text):
        if language == "console":
            lines += re.findall(r"^ *\$ (.*)", block, re.MULTILINE)
        elif language in {"", "sh", "bash"}:
            lines += block.splitlines()
    for line in lines:
        words = shlex.split(re.sub(r"^\w+\$ +", "", line), comments=True)
        yield [word for word in words if word != "sudo"]


@pytest.mark.parametrize("name", DOCUMENTS)
def test_commands_in_the_documentation_are_valid(name):
    targets = re.findall(r"^([\w-]+):", (REPO_ROOT / "Makefile").read_text(), re.MULTILINE)
    checked = 0
    for words in command_lines(name):
        program = Path(words[0]).name if words else ""
        if program == "make":
            assert {word for word in words[1:] if "=" not in word} <= set(targets), words
            suites = {word.removeprefix("SUITE=") for word in words if word.startswith("SUITE=")}
            assert all(suite == "all" or parts_of(suite) for suite in suites), words
            checked += 1
        elif program == "edgekube" and len(words) > 1 and "…" not in words:
            command, rest = split_command_name(words[1 : words.index(">") if ">" in words else None])
            # A sentence may name a command without its required arguments.
            if command and arguments_for([command], {}) is None and resolve(BY_NAME[command], rest)[1]:
                build_parser(BY_NAME[command]).parse(rest)
            checked += 1
        elif program == "pytest":
            assert (REPO_ROOT / words[1]).exists(), words
    assert checked


def test_edgekube_commands_in_the_code_blocks_of_every_page_are_valid():
    """This also covers the blocks that the guides suite cannot run."""
    text = "".join(page.read_text() for page in REPO_ROOT.glob("docs/**/*.md"))
    blocks = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL)).replace("\\\n", " ")
    # Commands with quoted arguments or variables are left out, because only a shell can split them.
    lines = re.findall(r"(?:^ *|sudo )edgekube ([a-z][^\n|&;<>#'\"$()]*)(?:$|[|&;>#])", blocks, re.MULTILINE)
    assert len(lines) > 100
    parser_of = functools.cache(lambda command: build_parser(BY_NAME[command]))
    for line in set(lines):
        command, rest = split_command_name(line.split())
        if arguments_for([command], {}) is None:
            parser_of(command).parse(rest)


def test_readme_has_the_expected_sections_in_order():
    lines = (REPO_ROOT / "README.md").read_text().splitlines()
    assert [line[3:] for line in lines if line.startswith("## ")] == [
        "Why edgekube",
        "Project status",
        "Requirements",
        "Quick start",
        "Run the tests",
        "Install on boards",
        "Architecture",
        "When not to use edgekube",
        "Links",
    ]


def test_architecture_document_explains_every_runtime_dependency():
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    needed = {Requirement(text).name.lower() for text in project["dependencies"]}
    text = (
        (REPO_ROOT / "docs/development/code-map.md")
        .read_text()
        .partition("| Library |")[2]
        .partition("\n\n")[0]
    )
    table = re.findall(r"^\| ([\w.,\- ]+) \| \S", text, re.MULTILINE)
    named = {name.lower() for cell in table for name in cell.split(", ")}
    assert named == needed


def test_every_protection_in_the_security_policy_names_an_existing_test():
    text = (REPO_ROOT / "SECURITY.md").read_text()
    footnotes = re.findall(r"^\[\^([\w-]+)\]: \[`(\w+)`\]\((.+)\)$", text, re.MULTILINE)
    assert {label for label, _, _ in footnotes} == set(re.findall(r"(?<!\n)\[\^([\w-]+)\]", text))
    for _, name, path in footnotes:
        assert f"def {name}(" in (REPO_ROOT / path).read_text()
    results = re.findall(r"\| (Prevented.*) \|$", text, re.MULTILINE)
    assert results
    assert [result for result in results if "[^" not in result] == []


def test_every_system_test_suite_has_a_runner_a_nightly_job_and_documentation():
    suites = long_suites()
    root = REPO_ROOT / "tests/system"
    folders = {str(path.parent.relative_to(root)) for path in root.rglob("test_*.py")}
    repeated = {"platforms/cgroup_v2", "platforms/debian13", "platforms/newest_python"}
    assert suites == folders | parts_of("edge_cases") | repeated
    nightly = (REPO_ROOT / ".github/workflows/nightly.yml").read_text()
    assert {part for name in re.findall(r"SUITE=([\w/]+)", nightly) for part in parts_of(name)} == suites
    guide = (REPO_ROOT / "docs/development/testing.md").read_text()
    assert [each for each in suites if f"| `{Path(each).name}` |" not in guide] == []


def test_unit_test_folders_mirror_the_package():
    unit_tests = REPO_ROOT / "tests/unit"
    folders = {path.parent.relative_to(unit_tests) for path in unit_tests.rglob("test_*.py")}
    assert {folder for folder in folders if not (REPO_ROOT / "edgekube" / folder).is_dir()} == {
        Path("tooling")
    }


def test_quoted_problems_have_the_label_and_the_summary_of_the_catalog():
    text = "".join(page.read_text() for page in REPO_ROOT.glob("docs/**/*.md"))
    quoted = re.findall(r"^ *(FAIL|WARN|INFO) (\w+): (.*)", text, re.MULTILINE)
    stale = [
        f"{label} {reason}: {summary}"
        for label, reason, summary in quoted
        if label != LABELS[CATALOG[reason].severity] or CATALOG[reason].summary not in summary
    ]
    assert quoted
    assert stale == []
