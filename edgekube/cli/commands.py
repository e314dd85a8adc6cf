"""List the top-level commands, find the command that a command line selects, and build its parser.

A command's module lists its own subcommands in `SUBCOMMANDS`. It is imported only when the command is used,
which keeps startup fast and keeps Linux-only code away from macOS and Windows.
"""

import argparse
import importlib
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from edgekube.cli import habits
from edgekube.cli.parsing import (
    FLAGS_WITH_VALUE,
    Parser,
    UsageError,
    add_api_options,
    describe,
    split_command,
    split_command_name,
)
from edgekube.lib.errors import suggestion

SESSION = "session"
"""A value of `Command.needs`. The command runs as `run(session, options)`, with a session to a server."""
API = "api"
"""A value of `Command.needs`. The command gets the connection options, and opens its own sessions."""
LINUX = "linux"
"""A value of `Command.needs`. The command acts on this machine, which must run Linux."""
NOTHING = ""
"""A value of `Command.needs`. The command works on every system, and declares all of its options itself."""
SYNONYMS = {
    **dict.fromkeys(("ls", "get", "show"), "list"),
    **dict.fromkeys(("create", "new"), "add"),
    **dict.fromkeys(("rm", "delete", "del", "revoke"), "remove"),
    **{
        f"{word}s": word
        for word in ("alert", "backup", "image", "node", "rollout", "token", "user", "volume")
    },
    **dict.fromkeys(("board", "boards"), "node"),
    **dict.fromkeys(("cert", "certs", "certificates"), "certificate"),
}
"""Words that select another word's command, at every level at which they are not a command themselves."""


class Command(NamedTuple):
    """The summary of one command, and the module that implements it.

    In that module, `add(parser)` describes the command and declares its arguments, and `run(options)` runs
    it. If several commands share a module, the functions end with the command's word, as `add_list` does. A
    command that has subcommands needs no `run`.
    """

    name: str
    """One word. `subcommands_of` puts the words of the parents in front of it."""
    help: str
    module: str = ""
    """The module's name relative to `edgekube.cli`. The default is the module of the parent."""
    needs: str = SESSION
    aliases: tuple[str, ...] = ()

    @property
    def word(self) -> str:
        """The word that selects this command after its parent."""
        return self.name.rpartition(" ")[2]


FIRST_PAGE = {
    "This machine": (
        Command("up", "start a cluster on this machine", "machine.up", LINUX),
        Command("down", "stop the cluster on this machine and keep its data", "machine.down", LINUX),
        Command(
            "install", "join a cluster or become its server, and start at boot", "machine.install", LINUX
        ),
        Command("config", "show or change a setting, such as max-pods or tls-san", "machine.config", LINUX),
        Command("upgrade", "install another version of edgekube, or go back", "machine.upgrade", LINUX),
        Command("uninstall", "remove edgekube, its pods and its data", "machine.uninstall", LINUX),
    ),
    "Applications": (
        Command("kubectl", "deploy and inspect apps: apply, get, logs, exec, scale. Drain a node", "kubectl"),
        Command("image", "push, list and remove your own images, without a registry", "image"),
        Command("rollout", "restart an app, or follow, pause and undo its update", "rollout"),
        Command("volume", "list, move, recover, import and export the data of apps", "volume"),
    ),
    "Cluster": (
        Command(
            "node",
            "list boards with their load, temperature and version. Approve, remove, "
            "reboot or ssh to one, or prepare its SD card",
            "node",
        ),
        Command("token", "add, list and remove the tokens with which new nodes join", "token"),
        Command("user", "add and remove people's access, or get the kubeconfig for your laptop", "user"),
        Command("backup", "back up and restore volumes and the cluster's state", "backup"),
        Command(
            "admin",
            "check or rotate certificates and the key of Secrets, manage etcd servers, "
            "or build a bundle for offline installation",
            "admin",
        ),
    ),
    "Monitoring": (
        Command("status", "find and fix problems of the cluster or of this machine", "status", NOTHING),
        Command(
            "alert", "get notified of problems by ntfy, email, Telegram or a webhook, or silence one", "alert"
        ),
        Command("dashboard", "open a web page that shows the health of the cluster", "dashboard"),
        Command("mqtt", "show the cluster in Home Assistant or another MQTT dashboard", "mqtt"),
    ),
    "Other": (
        Command("lab", "simulate several nodes here, and cut their power or network", "lab", LINUX),
        Command("completion", "print the script for tab completion in a shell", "completion", NOTHING),
        Command("help", "show the full help of a command", "help_command", NOTHING),
    ),
}
SERVICES = (
    Command("server", "run the control plane in the foreground", "machine.server", LINUX),
    Command("agent", "run the node agent in the foreground", "machine.agent", LINUX),
    Command(
        "ingress", "run the ingress controller in the foreground, with HAProxy", "machine.ingress", LINUX
    ),
    Command("service", "run an installed service as its systemd unit does", "machine.service", LINUX),
)
"""The commands that systemd normally runs. The first help page leaves them out."""
SUBCOMMANDS = (*(command for group in FIRST_PAGE.values() for command in group), *SERVICES)
BY_NAME = {command.name: command for command in SUBCOMMANDS}
COMMAND_WORDS = (*BY_NAME, *habits.KUBECTL_COMMANDS)
"""The words that can follow `edgekube`."""
ROOT = Command("", "run Kubernetes on fleets of Raspberry Pis and other ARM boards", "commands")


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube` itself."""
    parser.usage = "edgekube COMMAND [options]"
    describe(
        parser,
        """
        Many commands have the subcommands `list`, `add` and `remove`. Every list accepts `-o json`.
        """,
        examples="""
        # Start a cluster on this machine, with a demo application
        sudo edgekube up --demo

        # List the pods. This is short for "edgekube kubectl get pods"
        edgekube get pods

        # Print the version of edgekube
        edgekube --version
        """,
    )


def subcommands_of(command: Command) -> list[Command]:
    """Return the subcommands of a command, with their full names and their modules."""
    module = importlib.import_module(f"edgekube.cli.{command.module}")
    if function_of(command, "add") is not getattr(module, "add", None):
        return []  # The module and its subcommands belong to the parent.
    return [
        each._replace(name=f"{command.name} {each.name}".lstrip(), module=each.module or command.module)
        for each in getattr(module, "SUBCOMMANDS", ())
    ]


def walk(command: Command = ROOT) -> Iterator[Command]:
    """Yield a command and all commands below it. This imports their modules, so it requires Linux."""
    yield command
    for each in subcommands_of(command):
        yield from walk(each)


def resolve(command: Command, arguments: Sequence[str]) -> tuple[Command, Sequence[str]]:
    """Return the deepest subcommand that the arguments select, and its own arguments.

    Options may come before a subcommand. If no subcommand is selected, the input is returned.

    Raises:
        UsageError: The subcommand does not work on this operating system.
    """
    by_word = {word: each for each in subcommands_of(command) for word in (each.word, *each.aliases)}
    for word in split_command(arguments)[0]:
        if (child := by_word.get(word) or by_word.get(SYNONYMS.get(word, ""))) is None:
            continue
        with_value = set(FLAGS_WITH_VALUE)
        if command != ROOT and arguments[0].startswith("-") and is_supported(child):
            # The word may also be the value of an option, as in `--name list`.
            with_value |= {name for name, flag in build_parser(child).flags.items() if flag.nargs != 0}
        found, rest = split_command_name(arguments, with_value)
        if found != word:
            continue
        if not is_supported(child):
            raise UsageError(
                f"edgekube {child.name} works on Linux only. Run it on the board or on the server."
                f"{habits.advice([*child.name.split(), *rest])}"
            )
        return resolve(child, rest)
    return command, arguments


def is_supported(command: Command) -> bool:
    """Return True if the command works on this operating system."""
    return command.needs != LINUX or sys.platform.startswith("linux")


class CommandParser(Parser):
    """The parser of a command. It prints the command's help page and passes arguments on to subcommands."""

    def __init__(self, command: Command) -> None:
        groups = FIRST_PAGE if command == ROOT else {"Subcommands": tuple(subcommands_of(command))}
        super().__init__(
            prog=f"edgekube {command.name}".rstrip(),
            summary=command.help,
            listed_commands=[
                (title, [(each.word, each.help) for each in group])
                for title, group in groups.items()
                if group
            ],
        )
        self._command = command

    def format_help(self) -> str:
        """Return the text of `--help`."""
        from edgekube.cli.help_page import as_text, page_of  # noqa: PLC0415 - only help needs it

        return as_text(page_of(self), is_full=False)

    def parse(self, words: Sequence[str]) -> argparse.Namespace:
        """Parse the arguments of the command, or those of the subcommand that they select."""
        command, rest = resolve(self._command, words)
        if command != self._command:
            return build_parser(command).parse(rest)
        names = [each.word for each in subcommands_of(command)]
        if names and (word := split_command_name(words)[0]):
            known = COMMAND_WORDS if command == ROOT else names
            hint = "" if habits.advice([*command.name.split(), *words]) else suggestion(word, known)
            self.error(f'unknown {"command" if command == ROOT else "subcommand"} "{word}"{hint}')
        if {"-h", "--help"} & set(split_command(words)[0]):
            # While argparse parses intermixed arguments, it changes the attributes that the page shows.
            self.print_help()
            self.exit()
        if names:
            self.error(f"specify a subcommand: {', '.join(names)}")
        return super().parse(words)


def build_parser(command: Command) -> Parser:
    """Build the argument parser for one command."""
    parser = CommandParser(command)
    add_command_arguments(command, parser)
    return parser


def add_command_arguments(command: Command, parser: argparse.ArgumentParser) -> None:
    """Add a command's description, its own arguments and its connection options to `parser`."""
    function_of(command, "add")(parser)
    if command.needs in {SESSION, API} and not subcommands_of(command):
        add_api_options(parser)


def function_of(command: Command, prefix: str) -> Any:
    """Import a command's module, and return the command's "add" or "run" function."""
    module = importlib.import_module(f"edgekube.cli.{command.module}")
    return getattr(module, f"{prefix}_{command.word.replace('-', '_')}", None) or getattr(module, prefix)
