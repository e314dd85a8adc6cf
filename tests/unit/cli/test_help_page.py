"""Tests that every command has complete help, that its examples parse, and that the reference is current."""

import argparse
import functools
import re
import shlex

import pytest

from edgekube.cli.commands import (
    BY_NAME,
    ROOT,
    build_parser,
    function_of,
    resolve,
    subcommands_of,
    walk,
)
from edgekube.cli.habits import KUBECTL_COMMANDS
from edgekube.cli.help_page import as_text, page_of
from edgekube.cli.main import run
from edgekube.cli.parsing import Parser, UsageError, arguments_of, describe
from edgekube.install import service_settings
from tests.support.paths import REPO_ROOT
from tools.generate import commands as reference

ALL = {command.name: command for command in walk()}


@pytest.fixture(autouse=True)
def _no_kubectl(monkeypatch):
    monkeypatch.setenv("PATH", "")


@functools.cache
def parser_of(name):
    return build_parser(ALL[name])


def edgekube_calls(script):
    """Yield the arguments of each edgekube command in a shell script."""
    for call in re.findall(r"(?<![\w/-])edgekube ([^|&>)\n]*)", script):
        yield shlex.split(call)


def problems_of(parser):
    """Yield everything that is missing from a command's help, and each example that does not parse."""
    page = page_of(parser)
    if not page.summary or not page.paragraphs:
        yield "no description"
    short_name = page.name.replace(" kubectl ", " ")
    if not any(f"{short_name} " in f"{each.command} ".replace(")", " ") for each in page.examples):
        yield "no example"
    for section in page.sections:
        for entry in section.entries:
            if not entry.text or entry.text.startswith(" Values"):
                yield f"{entry.names[-1]} has no text"
            if entry.names[0].startswith("-") and not (entry.default or entry.is_required):
                yield f"{entry.names[-1]} has no default"
            if "default:" in entry.text:
                yield f"{entry.names[-1]} does not state its default at the end"
    for example in page.examples:
        if not example.comment or not example.command or "#" in example.command:
            yield "an example needs one comment and a command"
        for words in edgekube_calls(example.command):
            kubectl = ["kubectl"] if words[0] in KUBECTL_COMMANDS else []
            try:
                if words != ["--version"]:
                    command, rest = resolve(ROOT, [*kubectl, *words])
                    parser_of(command.name).parse(rest)
            except (UsageError, KeyError):
                yield f"invalid example: {shlex.join(words)}"


def test_every_command_has_a_description_valid_examples_and_a_text_and_default_for_each_flag():
    assert [f"{name}: {each}" for name in ALL for each in problems_of(parser_of(name))] == []


def test_check_of_help_pages_reports_each_kind_of_omission():
    parser = Parser(prog="edgekube token list", summary="list tokens")
    assert list(problems_of(parser)) == ["no description", "no example"]
    describe(parser, "It lists tokens.", examples="# List them\nedgekube token list")
    assert list(problems_of(parser)) == []
    parser.add_argument("--fast", action="store_true")
    parser.add_argument("--color", help="the color")
    parser.epilog += " --ttl 1h\n\n# Use a command that does not exist\nedgekube tokens"
    assert list(problems_of(parser)) == [
        "--fast has no text",
        "--color has no default",
        "invalid example: token list --ttl 1h",
        "invalid example: tokens",
    ]


def test_every_command_either_runs_or_has_subcommands_and_none_has_an_action_argument():
    for command in ALL.values():
        assert subcommands_of(command) or callable(function_of(command, "run"))
        assert [each for each in arguments_of(parser_of(command.name)) if each.dest == "action"] == []


def test_every_duration_and_size_flag_has_the_same_syntax():
    seen = set()
    for name in ALL.keys() - {"install"}:
        for action in arguments_of(parser_of(name)):
            flag = "".join(action.option_strings[-1:])
            is_time = re.search(r"timeout|period|ttl|-age$|since|overlap|settle|-duration", flag)
            if action.metavar == "DURATION" or (is_time and "SIGNAL" not in str(action.metavar)):
                assert action.metavar == "DURATION", flag
                values = [action.type(text) for text in ("2000ms", "1m30s", "1.5h", "7d", "2w", "0")]
                assert values == [2, 90, 5400, 604800, 1209600, 0], flag
                assert action.type("30") == (0.03 if name == "lab latency" else 30), flag
                invalid = ["4x"]
            elif action.metavar == "SIZE" or "size" in flag:
                assert [action.type(text) for text in ("512Ki", "2G")] == [524288, 2000000000], flag
                invalid = ["100m", "10MB", "-1Mi"]
            else:
                continue
            seen.add(flag)
            for text in invalid:
                with pytest.raises(
                    argparse.ArgumentTypeError, match=r"is not a valid (duration|size), such as"
                ):
                    action.type(text)
    assert {"--ttl", "--wait", "--grace-period", "--audit-log-maxsize", "--container-log-max-size"} <= seen


def help_text(line, capsys):
    try:
        assert run(line.split()) == 0
    except SystemExit as end:
        assert not end.code  # noqa: PT017 - only argparse's --help exits
    return capsys.readouterr().out


def test_each_subcommand_has_its_own_page(capsys):
    assert "--ttl=DURATION" in help_text("token add --help", capsys)
    assert "token remove ID [options]" in help_text("token remove -h", capsys)
    assert "--ttl=" not in help_text("token list -h", capsys)
    assert re.search(r"^  ca-hash +Print", help_text("token --help", capsys), re.MULTILINE)
    assert "edgekube token add [options]" in help_text("help token add", capsys)
    assert "edgekube admin etcd remove NAME" in help_text("help admin etcd rm", capsys)


def test_install_help_names_every_setting_and_the_full_page_describes_them(capsys):
    short = help_text("install --help", capsys)
    full = help_text("help install", capsys)
    assert "--max-pods" in short
    assert "Default: 110." not in short
    assert "Default: 110." in full
    settings = {key for table in service_settings.TABLES.values() for key in table.by_key()}
    assert {key for key in settings if f"--{key}" not in short} == {
        "await-token-file",
        "external-port",
        "node-taint",
    }


def test_choices_that_contain_commas_are_separated():
    text = " ".join(as_text(page_of(parser_of("up")), is_full=False).split())
    assert "Values: IPv4, IPv6, IPv4,IPv6, IPv6,IPv4." not in text
    assert 'Values: IPv4, IPv6, "IPv4,IPv6", "IPv6,IPv4".' in text


@pytest.mark.parametrize(
    ("line", "name", "rest"),
    [
        ("--ttl 1h create --uses 1", "token add", "--ttl 1h --uses 1"),
        ("--context list delete create", "token remove", "--context list create"),
        ("--context list", "token", "--context list"),
    ],
)
def test_options_may_precede_a_subcommand(line, name, rest):
    assert resolve(BY_NAME["token"], line.split()) == (ALL[name], rest.split())


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("token", "specify a subcommand: add, list"),
        ("backup restor x", 'unknown subcommand "restor"; did you mean restore'),
        ("help token nope", 'unknown subcommand "nope"'),
        ("help nope", 'unknown command "nope"'),
        ("backup add --restart", "unknown option: --restart.*\nSee 'edgekube backup add --help'"),
    ],
)
def test_wrong_subcommand_is_explained(line, message):
    with pytest.raises(UsageError, match=message):
        run(line.split())


def test_command_reference_is_up_to_date():
    files = {
        str(path.relative_to(REPO_ROOT)): path.read_bytes()
        for path in (REPO_ROOT / reference.FOLDER).iterdir()
    }
    pages = reference.generate()
    stale = sorted(name for name in {*files, *pages} if files.get(name) != pages.get(name))
    assert not stale, "Run `make generate`, and delete the pages of removed commands."
