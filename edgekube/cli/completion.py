"""Implement `edgekube completion` for bash, zsh, fish and PowerShell.

The command prints a script for the shell. That script calls edgekube again to get the completions, which are
computed with argcomplete.
"""

import argparse
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from edgekube.cli.commands import BY_NAME, Command, add_command_arguments, is_supported, subcommands_of
from edgekube.cli.habits import KUBECTL_COMMANDS
from edgekube.cli.kubectl import program as kubectl
from edgekube.cli.parsing import add_api_options, arguments_of, describe, split_command_name

SHELLS = ("bash", "zsh", "fish", "powershell")


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The script completes commands, options and the names of objects. The Debian package already installs
        it for bash, zsh and fish.
        """,
        examples="""
        # Enable completion in the current bash session
        source <(edgekube completion bash)

        # Enable it permanently for bash
        edgekube completion bash >> ~/.bashrc

        # Enable it permanently for fish
        edgekube completion fish > ~/.config/fish/completions/edgekube.fish
        """,
    )
    parser.add_argument("shell", choices=SHELLS, help="the shell to print the completion script for")


def run(options: argparse.Namespace) -> None:
    """Print the completion script for the selected shell."""
    import argcomplete  # noqa: PLC0415 - only completion needs it

    print(argcomplete.shellcode(["edgekube"], shell=options.shell))


def print_completions() -> None:
    """Print the completions for the command line in `COMP_LINE`, and exit."""
    import argcomplete  # noqa: PLC0415 - only completion needs it

    line = os.environ.get("COMP_LINE", "")
    line = line[: int(os.environ.get("COMP_POINT", len(line)))]
    # The last word is still being typed. It is empty after a space.
    finished_words = re.split(r"\s+", line.lstrip())[1:-1]
    name, _ = split_command_name(finished_words)
    is_own = kubectl.arguments_for(finished_words, os.environ) is None
    program = None if is_own else kubectl.find(name, os.environ)
    parser = _kubectl_parser(program, name) if program else _own_parser(name)
    argcomplete.autocomplete(parser, always_complete_options="long")


def _kubectl_parser(program: Path, name: str) -> argparse.ArgumentParser:
    """Return an argparse parser that gets all of its shell completions from kubectl.

    Every argument, including flags, is passed to kubectl.
    """

    def complete(prefix: str, parsed_args: argparse.Namespace, **_more: Any) -> dict[str, str]:
        words = kubectl.arguments_for(parsed_args.words or [], os.environ) or []
        completions = kubectl.complete(program, [*words, prefix], command=name)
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
    commands = {each.word: each for each in subcommands_of(BY_NAME["kubectl"])} | BY_NAME
    for command in commands.values():
        subparser = subparsers.add_parser(command.word, help=command.help)
        if command.word == name:
            _add_arguments(command, subparser)
    for other in KUBECTL_COMMANDS:
        if other not in commands:
            subparsers.add_parser(other, help="requires kubectl")
    return parser


def _add_arguments(command: Command, parser: argparse.ArgumentParser) -> None:
    """Add the arguments of a command, or all of its subcommands, to `parser`."""
    if not is_supported(command):
        return
    if subcommands := subcommands_of(command):
        subparsers = parser.add_subparsers(metavar="SUBCOMMAND")
        for each in subcommands:
            _add_arguments(each, subparsers.add_parser(each.word, help=each.help))
    else:
        add_command_arguments(command, parser)
        for action in arguments_of(parser):
            if action.dest in {"what", "pod", "namespace"}:
                action.completer = _names  # type: ignore[attr-defined]


def _names(
    prefix: str, parsed_args: argparse.Namespace, action: argparse.Action, **_more: Any
) -> Iterable[str]:
    """Return shell completions for an argument that names a namespace, a pod or a resource.

    A resource argument completes to resource types, or to object names if a type was already entered.
    """
    from edgekube.cli.session import open_session  # noqa: PLC0415 - needed only to query the server

    typed = [word for word in getattr(parsed_args, action.dest, None) or () if word != prefix]
    with open_session(parsed_args) as session:
        if action.dest == "namespace":
            return session.names("/api/v1/namespaces")
        if action.dest == "pod":
            return session.names(session.pods.path(session.namespace))
        if typed:
            (ref, *_) = session.refs(typed[:1])
            return session.names(session.path(ref))
        return [resource.plural for resource in session.discovery if "list" in resource.verbs]
