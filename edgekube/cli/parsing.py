"""Parse command lines with kubectl's rules, and provide shared argument types.

Options may come before or after the command, and anywhere between positional arguments.

argparse has no public way to list the arguments of a parser, which the help pages and the shell completion
need. This is the only module that uses its private names.
"""

import argparse
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from edgekube.lib.errors import EdgekubeError, suggestion
from edgekube.lib.formats.duration import parse_option_duration

FLAGS_WITH_VALUE = frozenset(
    {
        "--as",
        "--as-group",
        "--as-uid",
        "--as-user-extra",
        "--cache-dir",
        "--certificate-authority",
        "--client-certificate",
        "--client-key",
        "--cluster",
        "--container",
        "--context",
        "--filename",
        "--kubeconfig",
        "--kuberc",
        "--log-flush-frequency",
        "--namespace",
        "--output",
        "--password",
        "--profile",
        "--profile-output",
        "--proxy-url",
        "--request-timeout",
        "--selector",
        "--server",
        "--tls-server-name",
        "--token",
        "--user",
        "--username",
        "--v",
        "--vmodule",
        "-c",
        "-f",
        "-l",
        "-n",
        "-o",
        "-s",
        "-v",
    }
)
"""The kubectl flags that take a value and may come before the command."""
CONNECTION_OPTIONS = "Connection options"
ArgumentGroup = argparse._ActionsContainer  # noqa: SLF001
"""A parser, or a group of its arguments."""


class UsageError(EdgekubeError):
    """The command cannot run as it was given. The message explains how to correct it."""


class NotSupported(UsageError):
    """The command does not accept these arguments, although the real kubectl may."""


class BriefTitle(str):
    """The title of a group of options that `--help` only names. `edgekube help COMMAND` describes them."""

    __slots__ = ()


def describe(parser: argparse.ArgumentParser, text: str, *, examples: str) -> None:
    """Set the description and the examples of a command's help page.

    Args:
        text: Paragraphs that are separated by blank lines. They follow the command's summary.
        examples: Examples that are separated by blank lines. Each has a `#` comment and a command line.
    """
    parser.description = text
    parser.epilog = examples


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that raises UsageError and accepts kubectl's `--flag=true|false`."""

    def __init__(
        self,
        *,
        summary: str = "",
        listed_commands: Sequence[tuple[str, Sequence[tuple[str, str]]]] = (),
        **keywords: Any,
    ) -> None:
        """Create a parser without arguments.

        Args:
            summary: The first sentence of the help page.
            listed_commands: Titled lists of subcommands for the help page, each with its summary.
        """
        # argparse creates a formatter for each argument. Without a width, that imports shutil, which is slow.
        formatter = partial(argparse.HelpFormatter, width=80)
        super().__init__(**{"allow_abbrev": False, "formatter_class": formatter, **keywords})
        self.summary = summary
        self.listed_commands = listed_commands

    @property
    def flags(self) -> Mapping[str, argparse.Action]:
        """The parser's flags, keyed by each of their names."""
        return self._option_string_actions

    def error(self, message: str) -> NoReturn:
        """Raise NotSupported for invalid arguments, where argparse would exit the program."""
        raise NotSupported(f"{message}\nSee '{self.prog} --help' for usage.")

    def parse(self, words: Sequence[str]) -> argparse.Namespace:
        """Parse the arguments of a command.

        If the parser defines a default value named `command`, the arguments after `--` are stored in the
        result's `command` attribute. Otherwise, they are parsed as positional arguments.

        Raises:
            UsageError: The arguments are invalid.
        """
        words, command = split_command(words)
        words = [each for word in words for each in self._to_argparse_syntax(word)]
        if self.get_default("command") is None and command:
            # When it parses intermixed arguments, argparse would treat these as options despite the `--`.
            if option := next((word for word in command if word.startswith("-")), ""):
                self.error(f"{option!r} is not a valid name, because it starts with '-'")
            words = [*words, *command]
            command = []
        options, unknown = self.parse_known_intermixed_args(words)
        if unknown:
            option = next((word for word in unknown if word.startswith("-")), "")
            if not option:
                self.error(f"unexpected arguments: {' '.join(unknown)}")
            name = option.partition("=")[0]
            hint = suggestion(name, list(self.flags))
            self.error(f"unknown option: {name}{hint}")
        options.command = command
        if getattr(options, "lists_all", False):
            options.namespace = ""
        return options

    def _to_argparse_syntax(self, word: str) -> Sequence[str]:
        """Translate one word from kubectl's flag syntax to argparse's."""
        name, equals, value = word.partition("=")
        action = self.flags.get(name)
        if action and action.nargs == "?" and action.const and not equals:
            # The optional value of a flag such as `--cascade` is never the next word.
            return (f"{name}={action.const}",)
        if not equals or action is None or action.nargs != 0 or value not in {"true", "false"}:
            return (word,)
        if value == "true":
            return (name,)
        negation = f"--no-{next((each for each in action.option_strings if each[1] == '-'), '')[2:]}"
        return (negation,) if negation in self.flags else ()


def arguments_of(parser: argparse.ArgumentParser) -> Sequence[argparse.Action]:
    """Return the flags and positional arguments of a parser, in the order in which they were added."""
    return parser._actions  # noqa: SLF001


def groups_of(parser: argparse.ArgumentParser) -> list[tuple[str, Sequence[argparse.Action]]]:
    """Return the title and the arguments of each group of a parser."""
    return [(group.title or "", group._group_actions) for group in parser._action_groups]  # noqa: SLF001


def is_repeatable(action: argparse.Action) -> bool:
    """Return True if a flag collects its values in a list."""
    return isinstance(action, argparse._AppendAction)  # noqa: SLF001


def split_command_name(
    words: Sequence[str], flags_with_value: Collection[str] = FLAGS_WITH_VALUE
) -> tuple[str, list[str]]:
    """Split a command line into the command name and the other arguments.

    The name is "" if there is no command.
    """
    index = 0
    while index < len(words) and words[index].startswith("-") and words[index] != "--":
        index += 2 if words[index] in flags_with_value else 1
    if index >= len(words) or words[index] == "--":
        return "", list(words)
    return words[index], [*words[:index], *words[index + 1 :]]


def split_command(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments at the first `--` and return the parts before and after it."""
    if "--" not in words:
        return list(words), []
    index = list(words).index("--")
    return list(words[:index]), list(words[index + 1 :])


def add_namespace(parser: ArgumentGroup, text: str) -> None:
    """Add `--namespace` with the given help text."""
    parser.add_argument("-n", "--namespace", default="", metavar="NAME", help=text)


def add_all_namespaces(parser: argparse.ArgumentParser) -> None:
    """Add `-A` to a command that shows namespaced objects. As in kubectl, it overrides `--namespace`."""
    text = "include all namespaces, and ignore --namespace"
    parser.add_argument("-A", "--all-namespaces", dest="lists_all", action="store_true", help=text)


def add_api_options(parser: argparse.ArgumentParser) -> None:
    """Add kubectl's global options to the parser of a command that uses the API.

    A command in which `--namespace` has a special meaning declares that option itself, with `add_namespace`.
    """
    group = parser.add_argument_group(BriefTitle(CONNECTION_OPTIONS))
    group.add_argument(
        "--kubeconfig",
        default="",
        metavar="FILE",
        help=(
            "the kubeconfig file to use (default: `$KUBECONFIG`, then `~/.kube/config`, then the cluster "
            "on this machine)"
        ),
    )
    group.add_argument(
        "--context",
        default="",
        metavar="NAME",
        help="the kubeconfig context to use (default: the current context)",
    )
    if parser.get_default("namespace") is None:
        add_namespace(group, "the namespace to use (default: the one in the context)")
    group.add_argument(
        "--cluster",
        default="",
        metavar="NAME",
        help="the kubeconfig cluster to use (default: the one in the context)",
    )
    group.add_argument(
        "--user",
        default="",
        metavar="NAME",
        help="the kubeconfig user to use (default: the one in the context)",
    )
    group.add_argument(
        "-s",
        "--server",
        default="",
        metavar="URL",
        help="the address of the API server (default: the address in the kubeconfig)",
    )
    group.add_argument(
        "--token",
        default="",
        help="a bearer token to use instead of the kubeconfig's credentials (default: none)",
    )
    group.add_argument(
        "--as", dest="impersonate", default="", metavar="USER", help="the user to impersonate (default: none)"
    )
    group.add_argument(
        "--as-group",
        dest="impersonate_groups",
        action="append",
        default=[],
        metavar="GROUP",
        help="a group to impersonate (default: none)",
    )
    group.add_argument(
        "--insecure-skip-tls-verify", action="store_true", help="do not verify the server's certificate"
    )
    add_duration(group, "--request-timeout", default=60.0, text="the timeout for a single request")


def argument_type(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Wrap a parsing function so that argparse shows the message of its ValueError.

    Without this, argparse replaces the message with a generic one.
    """

    def parse_argument(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return parse_argument


duration = argument_type(parse_option_duration)
"""The argparse type of every duration. It converts a value such as 90s, 1h30m or 7d to seconds."""


def add_duration(parser: ArgumentGroup, flag: str, *, text: str, default: str | float | None = None) -> None:
    """Add an option whose value is converted to seconds. `text` is its help text."""
    parser.add_argument(flag, type=duration, default=default, metavar="DURATION", help=text)


def add_dry_run(parser: argparse.ArgumentParser) -> None:
    """Add `--dry-run` to a command that changes a machine or an SD card."""
    parser.add_argument("--dry-run", action="store_true", help="print what would change, and change nothing")


def add_root(parser: argparse.ArgumentParser) -> None:
    """Add `--root` to a command that can also change a system that is not running."""
    text = "change only the files of the system that is mounted here (default: the running system)"
    parser.add_argument("--root", type=Path, metavar="DIR", help=text)


def deadline_after(seconds: float) -> float:
    """Return the deadline on the monotonic clock. As in kubectl, 0 seconds means no limit."""
    return time.monotonic() + seconds if seconds else math.inf


def add_cluster_dir(parser: argparse.ArgumentParser) -> None:
    """Add the option `--data-dir`, which selects one of the clusters on this machine."""
    parser.add_argument(
        "--data-dir",
        metavar="DIR",
        help="the data directory of a cluster on this machine (default: that of the installed cluster)",
    )
