"""The command line as kubectl reads it: options before or after the verb, anywhere among the names."""

import argparse
import math
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from edgekube.client.discovery import suggestion
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import parse_duration, parse_timeout

WITH_VALUE = frozenset(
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
"""kubectl's flags that take a value and may come before the command. The word after one is not the command."""


class UsageError(EdgekubeError):
    """The command line makes no sense; `str()` tells what would."""


class NotSupported(UsageError):
    """The command does not accept these arguments. If kubectl has the command, kubectl may accept them."""


class OptionalValue(argparse.Action):
    """A flag whose value must be attached with `=`, like kubectl's `--cascade`. Without one, `const` is used."""

    def __call__(self, _parser: Any, namespace: argparse.Namespace, values: Any, *_: Any) -> None:
        """Store the value."""
        setattr(namespace, self.dest, values)


class _HelpFormatter(argparse.HelpFormatter):
    """As wide as the terminal. argparse asks shutil for that with every argument, which loads all compressors."""

    def __init__(self, prog: str) -> None:
        try:
            width = int(os.environ.get("COLUMNS", "")) or 80
        except ValueError:
            width = os.get_terminal_size().columns if sys.__stdout__ and sys.__stdout__.isatty() else 80
        super().__init__(prog, width=width - 2)


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that raises UsageError, and takes `--flag=true` and `--flag=false` as kubectl does."""

    def __init__(self, **keywords: Any) -> None:
        super().__init__(**{"allow_abbrev": False, "formatter_class": _HelpFormatter, **keywords})

    def error(self, message: str) -> NoReturn:
        """Raise instead of ending the program."""
        raise NotSupported(f"{message}\nSee '{self.prog} --help' for usage.")

    def parse(self, words: Sequence[str]) -> argparse.Namespace:
        """Return the options; what follows a `--` is their `command` if they have one, else names. Raises UsageError."""
        words, command = split_command(words)
        words = [each for word in words for each in self._plain(word)]
        if self.get_default("command") is None and command:
            # argparse would read them as options all the same, when it takes names among options.
            if option := next((word for word in command if word.startswith("-")), ""):
                self.error(f"{option!r} is no name")
            words = [*words, *command]
            command = []
        simple = not any(isinstance(action, argparse._SubParsersAction) for action in self._actions)  # noqa: SLF001
        parse = self.parse_known_intermixed_args if simple else self.parse_known_args
        options, unknown = parse(words)
        if unknown:
            option = next((word for word in unknown if word.startswith("-")), "")
            if not option:
                self.error(f"unexpected arguments: {' '.join(unknown)}")
            name = option.partition("=")[0]
            near = suggestion(name, list(self._option_string_actions))
            raise NotSupported(f"unknown option: {name}{near}\nSee '{self.prog} --help' for usage.")
        options.command = command
        return options

    def _plain(self, word: str) -> Sequence[str]:
        """Translate one word from kubectl's flag syntax to argparse's."""
        name, equals, value = word.partition("=")
        action = self._option_string_actions.get(name)
        if isinstance(action, OptionalValue) and not equals:
            return (f"{name}={action.const}",)
        if not equals or action is None or action.nargs != 0 or value not in {"true", "false"}:
            return (word,)
        if value == "true":
            return (name,)
        return (f"--no-{name[2:]}",) if f"--no-{name[2:]}" in self._option_string_actions else ()


def split_verb(words: Sequence[str]) -> tuple[str, list[str]]:
    """Return the verb and all other words; "" where there is none."""
    at = 0
    while at < len(words) and words[at].startswith("-") and words[at] != "--":
        at += 2 if words[at] in WITH_VALUE else 1
    if at >= len(words) or words[at] == "--":
        return "", list(words)
    return words[at], [*words[:at], *words[at + 1 :]]


def split_command(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return what stands before the first `--`, and the command behind it with any `--` of its own."""
    if "--" not in words:
        return list(words), []
    at = list(words).index("--")
    return list(words[:at]), list(words[at + 1 :])


def add_kubeconfig_options(parser: argparse.ArgumentParser) -> None:
    """Declare how to find a kubeconfig and what to take of it."""
    parser.add_argument(
        "--kubeconfig",
        default="",
        metavar="FILE",
        help="the kubeconfig to use; default: $KUBECONFIG, ~/.kube/config, the cluster on this machine",
    )
    parser.add_argument("--context", default="", metavar="NAME", help="the kubeconfig's context to use")


def add_api_options(parser: argparse.ArgumentParser, *, namespace_default: str = "the context's") -> None:
    """Declare kubectl's global options for a command that uses the API. `namespace_default` is shown in the help."""
    group = parser.add_argument_group("connection")
    add_kubeconfig_options(group)  # type: ignore[arg-type] # groups take arguments as parsers do
    group.add_argument("-n", "--namespace", default="", metavar="NAME", help=f"default: {namespace_default}")
    group.add_argument("--cluster", default="", metavar="NAME", help="the kubeconfig's cluster to use")
    group.add_argument("--user", default="", metavar="NAME", help="the kubeconfig's user to use")
    group.add_argument("-s", "--server", default="", metavar="URL", help="the address of the API server")
    group.add_argument("--token", default="", help="a bearer token instead of the user's credentials")
    group.add_argument("--as", dest="impersonate", default="", metavar="USER", help="the user to impersonate")
    group.add_argument(
        "--as-group",
        dest="impersonate_groups",
        action="append",
        default=[],
        metavar="GROUP",
        help="a group to impersonate; may be repeated",
    )
    group.add_argument(
        "--insecure-skip-tls-verify", action="store_true", help="do not check the server's certificate"
    )
    group.add_argument(
        "--request-timeout",
        type=timeout,
        default=60.0,
        metavar="DURATION",
        help="how long one request may take, e.g. 5s",
    )


LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
NODE_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?")


def ip_address_text(text: str) -> str:
    """Return an IP address in its standard form. This is an argparse type, and it rejects 0.0.0.0 and ::."""
    from ipaddress import ip_address  # noqa: PLC0415 - most commands do not need this module

    try:
        address = ip_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not an IP address") from error
    if address.is_unspecified:
        raise argparse.ArgumentTypeError(f"clients cannot connect to {text}. Specify one address.")
    return str(address)


def port_number(text: str) -> int:
    """Return a TCP port; an argument's type."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 1 << 16):
        raise argparse.ArgumentTypeError(f"{text!r} is no port; those are 1 to 65535")
    return int(text)


def dns_label(text: str) -> str:
    """Return a cluster's name, which topics, cgroups and folders carry; an argument's type."""
    if text and LABEL.fullmatch(text) is None:
        raise argparse.ArgumentTypeError(f"{text!r}: use lower case letters, digits and -, at most 63")
    return text


def node_name(text: str) -> str:
    """Return a node's name; an argument's type."""
    if text and NODE_NAME.fullmatch(text) is None:
        raise argparse.ArgumentTypeError(f"{text!r}: use lower case letters, digits, - and ., at most 63")
    return text


def told(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Return `parse` with its own words for what is wrong, which argparse else keeps to itself."""

    def parse_or_tell(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return parse_or_tell


duration = told(parse_duration)
"""An argument's type: seconds of 90s, 5m or 1h30m."""
timeout = told(parse_timeout)
"""An argument's type: seconds to wait; a plain number means seconds, too."""


def deadline_after(seconds: float) -> float:
    """Return when a wait ends on the monotonic clock; 0 seconds are no limit, as for kubectl."""
    return time.monotonic() + seconds if seconds else math.inf
