"""`edgekube completion`: scripts for bash, zsh, fish and PowerShell, and the answers they ask for (argcomplete)."""

import argparse
import os
from collections.abc import Iterable
from typing import Any

from edgekube.cli.commands import BY_NAME, COMMANDS, declare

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
    """Answer the shell's question on a command line that is being typed, and exit."""
    import argcomplete  # noqa: PLC0415 - only here

    from edgekube.cli import kubectl  # noqa: PLC0415
    from edgekube.cli.parsing import add_api_options, split_verb  # noqa: PLC0415

    words = os.environ.get("COMP_LINE", "").split()[1:]
    typed = split_verb(words)[0]
    parser = argparse.ArgumentParser(prog="edgekube")
    add_api_options(parser)
    verbs = parser.add_subparsers(dest="verb", metavar="COMMAND")
    for command in COMMANDS:
        verb = verbs.add_parser(command.name, help=command.help)
        if command.name == typed and command is BY_NAME[typed] and command.module:
            declare(command, verb)
            _complete_names(verb)
    for name in kubectl.VERBS:
        verbs.add_parser(name, help="run by kubectl")
    argcomplete.autocomplete(parser, always_complete_options="long")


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
            return session.selected("")
        if typed:
            (ref, *_) = session.refs(typed[:1])
            items = session.get(session.path(ref))["items"]
            return [item["metadata"]["name"] for item in items]
        return [row.plural for row in session.discovery if "list" in row.verbs]


def _namespaces(parsed_args: argparse.Namespace, **_more: Any) -> Iterable[str]:
    from edgekube.cli.session import open_session  # noqa: PLC0415

    with open_session(parsed_args) as session:
        return [item["metadata"]["name"] for item in session.get("/api/v1/namespaces")["items"]]
