"""The commands in the documents exist, and the table of libraries and the index of pages are complete."""

import re
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from edgekube.cli.commands import BY_NAME, belongs_to_kubectl, parser_of
from edgekube.cli.parsing import split_verb
from tests.support.paths import REPO_ROOT

DOCUMENTS = [name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md") if (REPO_ROOT / name).exists()]
DOCUMENTS += ["docs/container-images.md", "docs/local-cluster.md", "docs/networking.md", "docs/operations.md"]


def long_suites():
    """Return the names of the suites that tools/system-test lists in its usage message."""
    usage = subprocess.run(
        [REPO_ROOT / "tools/system-test"], capture_output=True, text=True, check=False
    ).stderr
    return set(re.findall(r"^  (\w+)$", usage, re.MULTILINE)) - {"all"}


def command_lines(name):
    """Yield what the code blocks and the inline code of a document tell people to run."""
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
def test_commands_can_be_typed(name):
    targets = re.findall(r"^([\w-]+):", (REPO_ROOT / "Makefile").read_text(), re.MULTILINE)
    tried = 0
    for words in command_lines(name):
        program = Path(words[0]).name if words else ""
        if program == "make":
            assert {word for word in words[1:] if "=" not in word} <= set(targets), words
            suites = {word.removeprefix("SUITE=") for word in words if word.startswith("SUITE=")}
            assert suites <= {*long_suites(), "all"}, words
            tried += 1
        elif program == "edgekube" and len(words) > 1 and "…" not in words:
            verb, rest = split_verb(words[1 : words.index(">") if ">" in words else None])
            if verb and not belongs_to_kubectl(verb, rest):
                parser_of(BY_NAME[verb]).parse(rest)
            tried += 1
        elif program == "pytest":
            assert (REPO_ROOT / words[1]).exists(), words
    assert tried


def test_the_readme_has_its_sections_in_the_order_of_a_newcomers_questions():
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


def test_each_library_has_its_reason():
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    needed = {Requirement(text).name.lower() for text in project["dependencies"]}
    text = (REPO_ROOT / "docs/architecture.md").read_text().partition("| Library |")[2].partition("\n\n")[0]
    table = re.findall(r"^\| ([\w.,\- ]+) \| \S", text, re.MULTILINE)
    named = {name.lower() for cell in table for name in cell.split(", ")}
    assert named == needed


def test_index_lists_every_page():
    pages = {page.name for page in (REPO_ROOT / "docs").glob("*.md")} - {"README.md"}
    assert set(re.findall(r"\]\(([\w-]+\.md)\)", (REPO_ROOT / "docs/README.md").read_text())) >= pages


def test_every_long_suite_has_a_recipe_a_nightly_job_and_a_description():
    suites = long_suites()
    folders = {path.parent.name for path in REPO_ROOT.glob("tests/system/*/test_*.py")}
    assert suites == folders | {"fuzz"}
    nightly = (REPO_ROOT / ".github/workflows/nightly.yml").read_text()
    assert set(re.findall(r"SUITE=(\w+)", nightly)) == suites
    guide = (REPO_ROOT / "CONTRIBUTING.md").read_text()
    assert set(re.findall(r"^\| `([a-z_]+)` \|", guide, re.MULTILINE)) == suites


def test_unit_test_folders_mirror_the_package():
    unit_tests = REPO_ROOT / "tests/unit"
    folders = {path.parent.relative_to(unit_tests) for path in unit_tests.rglob("test_*.py")}
    assert {folder for folder in folders if not (REPO_ROOT / "edgekube" / folder).is_dir()} == {
        Path("tooling")
    }
