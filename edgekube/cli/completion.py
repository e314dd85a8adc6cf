"""`edgekube completion`: scripts for bash, zsh, fish and PowerShell, and the answers they ask for (argcomplete)."""

import argparse
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from edgekube.cli import kubectl
from edgekube.cli.commands import BY_NAME, COMMANDS, belongs_to_kubectl, declare
from edgekube.cli.parsing import add_api_options, split_verb

SHELLS = ("bash", "zsh", "fish", "powershell")


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("shell", choices=SHELLS)
    parser.epilog = (
        "For this shell: source <(edgekube completion bash). For all: put that line into ~/.bashrc."
    )


def run(options: argparse.Namespace) -> int:
    """Print the script."""
    import argcomplete  # noqa: PLC0415 - only here

    print(argcomplete.shellcode(["edgekube"], shell=options.shell))
    return 0


def answer() -> None:
    """Print the completions for the command line that the shell passed in the environment, and exit."""
    import argcomplete  # noqa: PLC0415 - only here

    line = os.environ.get("COMP_LINE", "")
    line = line[: int(os.environ.get("COMP_POINT", len(line)))]
    # The last word is still being typed. It is empty after a space.
    finished_words = re.split(r"\s+", line.lstrip())[1:-1]
    name, rest = split_verb(finished_words)
    program = kubectl.find(name, os.environ) if belongs_to_kubectl(name, rest) else None
    parser = _kubectl_parser(program, name) if program else _own_parser(name)
    argcomplete.autocomplete(parser, always_complete_options="long")


def _kubectl_parser(program: Path, name: str) -> argparse.ArgumentParser:
    """Return a parser that passes all words, including flags, to kubectl's completion."""

    def complete(prefix: str, parsed_args: argparse.Namespace, **_more: Any) -> dict[str, str]:
        words = parsed_args.words or []
        completions = kubectl.complete(program, [*words, prefix], command=name)
        if words[-1:] == ["top"]:
            completions["boards"] = BY_NAME["top"].help
        # kubectl completes only the value of `--flag=value`, but argcomplete expects the whole word.
        flag = "".join(prefix.partition("=")[:2]) if prefix.startswith("-") and "=" in prefix else ""
        return {flag + word: description for word, description in completions.items()}

    # No word starts with a NUL character, so argparse treats flags as positional arguments.
    parser = argparse.ArgumentParser(prog="edgekube", prefix_chars="\0", add_help=False)
    parser.add_argument("words", nargs="*").completer = complete  # type: ignore[attr-defined]
    return parser


def _own_parser(name: str) -> argparse.ArgumentParser:
    """Return a parser that knows all command names, and the arguments of the command `name`."""
    parser = argparse.ArgumentParser(prog="edgekube")
    add_api_options(parser)
    subparsers = parser.add_subparsers(dest="verb", metavar="COMMAND")
    for command in COMMANDS:
        subparser = subparsers.add_parser(command.name, help=command.help)
        if command.name == name and command.module:
            declare(command, subparser)
            _complete_names(subparser)
    for other in kubectl.COMMANDS:
        if other not in BY_NAME:
            subparsers.add_parser(other, help="requires kubectl")
    return parser


def _complete_names(parser: argparse.ArgumentParser) -> None:
    for action in parser._actions:  # noqa: SLF001 - argcomplete's documented way is an attribute of the action
        if action.dest in {"what", "pod"}:
            action.completer = _names  # type: ignore[attr-defined]
        elif action.dest == "namespace":
            action.completer = _namespaces  # type: ignore[attr-defined]


def _names(
    prefix: str, parsed_args: argparse.Namespace, action: argparse.Action, **_more: Any
) -> Iterable[str]:
    """Return resource types, or names of the type typed before."""
    from edgekube.cli.session import open_session  # noqa: PLC0415 - only where the server must be asked

    typed = [word for word in getattr(parsed_args, action.dest, None) or () if word != prefix]
    with open_session(parsed_args) as session:
        if action.dest == "pod":
            items = session.get(session.pods.path(session.namespace))["items"]
            return [item["metadata"]["name"] for item in items]
        if typed:
            (ref, *_) = session.refs(typed[:1])
            items = session.get(session.path(ref))["items"]
            return [item["metadata"]["name"] for item in items]
        return [row.plural for row in session.discovery if "list" in row.verbs]


def _namespaces(parsed_args: argparse.Namespace, **_more: Any) -> Iterable[str]:
    from edgekube.cli.session import open_session  # noqa: PLC0415

    with open_session(parsed_args) as session:
        return [item["metadata"]["name"] for item in session.get("/api/v1/namespaces")["items"]]
