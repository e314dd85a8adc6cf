"""The commands in the documents exist, and the table of libraries and the index of pages are complete."""

import re
import shlex
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from edgekube.cli.commands import BY_NAME, belongs_to_kubectl, parser_of
from edgekube.cli.parsing import split_verb

TOP = Path(__file__).parents[2]
DOCUMENTS = [name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md") if (TOP / name).exists()]
DOCUMENTS += ["docs/container-images.md", "docs/local-cluster.md", "docs/networking.md", "docs/operations.md"]


def command_lines(name):
    """Yield what the code blocks and the inline code of a document tell people to run."""
    text = (TOP / name).read_text()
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
    targets = re.findall(r"^([\w-]+):", (TOP / "Makefile").read_text(), re.MULTILINE)
    tried = 0
    for words in command_lines(name):
        program = Path(words[0]).name if words else ""
        if program == "make":
            assert {word for word in words[1:] if "=" not in word} <= set(targets), words
            tried += 1
        elif program == "edgekube" and len(words) > 1 and "…" not in words:
            verb, rest = split_verb(words[1 : words.index(">") if ">" in words else None])
            if verb and not belongs_to_kubectl(verb, rest):
                parser_of(BY_NAME[verb]).parse(rest)
            tried += 1
        elif program == "pytest":
            assert (TOP / words[1]).exists(), words
    assert tried


def test_the_readme_has_its_sections_in_the_order_of_a_newcomers_questions():
    lines = (TOP / "README.md").read_text().splitlines()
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
    project = tomllib.loads((TOP / "pyproject.toml").read_text())["project"]
    needed = {Requirement(text).name.lower() for text in project["dependencies"]}
    text = (TOP / "docs/architecture.md").read_text().partition("| Library |")[2].partition("\n\n")[0]
    table = re.findall(r"^\| ([\w.,\- ]+) \| \S", text, re.MULTILINE)
    named = {name.lower() for cell in table for name in cell.split(", ")}
    assert named == needed


def test_index_lists_every_page():
    pages = {page.name for page in (TOP / "docs").glob("*.md")} - {"README.md"}
    assert set(re.findall(r"\]\(([\w-]+\.md)\)", (TOP / "docs/README.md").read_text())) >= pages
