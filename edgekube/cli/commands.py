"""List every edgekube command with its help text and the module that implements it.

A subcommand is a command whose name has two words. A command's module is imported only when the command is
used, which keeps startup fast.
"""

import argparse
import importlib
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from edgekube.cli import kubectl
from edgekube.cli.parsing import (
    FLAGS_WITH_VALUE,
    Parser,
    UsageError,
    add_api_options,
    add_kubeconfig_options,
    describe,
    split_command,
    split_command_name,
)
from edgekube.lib.errors import suggestion

MACHINE = "Machines"
FLEET = "Cluster"
OTHER = "Other"
SUB = "Subcommands"
BUILT_IN = "kubectl commands with a built-in version"
BUILT_IN_NOTE = "This is the built-in version. If kubectl is installed, edgekube runs kubectl instead."
API = "api"
"""A value of `Command.needs`. The command connects to an API server."""
KUBECONFIG = "kubeconfig"
"""A value of `Command.needs`. The command needs only a kubeconfig."""
NOTHING = ""
"""A value of `Command.needs`. The command gets no shared connection options."""


class Command(NamedTuple):
    """The help text of one command, and the names of the functions that implement it.

    `module` is relative to `edgekube.cli`. In that module, `add(parser)` describes the command and declares
    its arguments, and `run(options)` runs it. If several commands share a module, they have a `suffix`, and
    their functions end with it, as `add_save` does. A command that has subcommands needs no `run`.
    """

    group: str
    name: str
    help: str
    module: str
    suffix: str = ""
    needs: str = API
    linux: bool = False
    """True if the command works only on Linux."""
    aliases: tuple[str, ...] = ()

    @property
    def words(self) -> tuple[str, ...]:
        """The words that select this command after its parent, starting with the preferred one."""
        return (self.name.rpartition(" ")[2], *self.aliases)


COMMANDS = (
    Command(
        MACHINE,
        "up",
        "start a cluster on this machine and wait until it is ready",
        "machine.up",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE,
        "down",
        "stop the cluster on this machine and keep its data",
        "machine.down",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE,
        "status",
        "check the nodes, the workloads and this machine, and explain how to fix each problem",
        "status",
        needs=NOTHING,
    ),
    Command(
        MACHINE,
        "install",
        "install the server, the agent or both as services that start at boot",
        "machine.install",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE,
        "upgrade",
        "install another version, and roll back unless it becomes healthy",
        "machine.upgrade",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE,
        "uninstall",
        "remove pods, services, settings and data from this machine",
        "machine.uninstall",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE, "doctor", "check this machine or all nodes, and fix their boot settings", "machine.doctor"
    ),
    Command(
        MACHINE,
        "bundle",
        "collect packages and images for installing boards without internet access",
        "machine.bundle",
        needs=NOTHING,
    ),
    Command(
        MACHINE,
        "service",
        "run an installed service in the foreground, as its systemd unit does",
        "machine.service",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE,
        "server",
        "run the control plane in the foreground",
        "machine.server",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        MACHINE, "agent", "run the node agent in the foreground", "machine.agent", needs=NOTHING, linux=True
    ),
    Command(
        MACHINE,
        "ingress",
        "run the ingress controller in the foreground, with HAProxy",
        "machine.ingress",
        needs=KUBECONFIG,
        linux=True,
    ),
    Command(
        MACHINE,
        "image",
        "push container images to the cluster, or manage those of this machine's node",
        "cluster.image",
        needs=NOTHING,
    ),
    Command(
        MACHINE,
        "lab",
        "run a test cluster of several machines in network namespaces",
        "machine.lab",
        needs=NOTHING,
        linux=True,
    ),
    Command(BUILT_IN, "get", "display one or many resources", "kube.get"),
    Command(BUILT_IN, "apply", "create or update resources from manifests", "kube.apply"),
    Command(BUILT_IN, "delete", "delete resources by file, name or selector", "kube.delete"),
    Command(BUILT_IN, "logs", "print the log of a container", "kube.logs"),
    Command(BUILT_IN, "exec", "execute a command in a container", "kube.exec"),
    Command(BUILT_IN, "cordon", "mark a node as unschedulable", "kube.drain", "cordon"),
    Command(BUILT_IN, "uncordon", "mark a node as schedulable", "kube.drain", "uncordon"),
    Command(BUILT_IN, "drain", "evict the pods of a node in preparation for maintenance", "kube.drain"),
    Command(BUILT_IN, "version", "print the versions of edgekube and the server", "kube.version"),
    Command(
        FLEET,
        "top",
        "show the resource usage of boards, nodes or pods",
        "cluster.top",
    ),
    Command(FLEET, "dashboard", "open a web page that shows the health of the cluster", "cluster.dashboard"),
    Command(
        FLEET,
        "mqtt",
        "publish the state of boards to Home Assistant and other MQTT dashboards",
        "cluster.mqtt",
    ),
    Command(
        FLEET,
        "kubeconfig",
        "print this machine's admin kubeconfig, or merge it into yours",
        "cluster.kubeconfig",
        needs=NOTHING,
    ),
    Command(FLEET, "board", "list, approve, remove, prepare and check boards", "board", needs=NOTHING),
    Command(FLEET, "node", "log in to nodes with SSH, even if they are behind NAT", "node"),
    Command(
        FLEET,
        "staged-rollout",
        "show, pause, resume or abort the rollout of a workload that has a RolloutPolicy",
        "cluster.staged_rollout",
    ),
    Command(FLEET, "volume", "list, move and recover local volumes", "cluster.volume"),
    Command(FLEET, "token", "create, list and delete join tokens for nodes", "cluster.token"),
    Command(
        FLEET, "user", "give a colleague access with a kubeconfig, list users and remove them", "cluster.user"
    ),
    Command(FLEET, "backup", "back up volumes and the server with restic, and restore them", "backup"),
    Command(FLEET, "snapshot", "save the cluster's state to a file, or restore it", "machine.snapshot"),
    Command(
        FLEET, "etcd", "list or remove the etcd members of a cluster with several servers", "cluster.etcd"
    ),
    Command(
        FLEET,
        "store",
        "move a stopped server's state between the embedded store and etcd",
        "machine.store",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        FLEET,
        "secrets-encrypt",
        "show or rotate the key that encrypts Secrets on the server's disk",
        "cluster.secrets_encrypt",
    ),
    Command(
        FLEET,
        "certificate",
        "check or rotate the certificates and CAs, for example after the theft of a server",
        "machine.certificate",
    ),
    Command(OTHER, "completion", "print the completion script for a shell", "completion", needs=NOTHING),
    Command(OTHER, "help", "show the full help of a command", "help_command", needs=NOTHING),
)
SUBCOMMANDS = (
    Command(
        SUB,
        "image push",
        "upload an image to the cluster, so that nodes need no registry",
        "cluster.image",
        "push",
    ),
    Command(
        SUB,
        "image import",
        "import images from archives",
        "machine.image",
        "import",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        SUB,
        "image ls",
        "list the images of the node",
        "machine.image",
        "ls",
        needs=NOTHING,
        linux=True,
        aliases=("list",),
    ),
    Command(
        SUB,
        "image rm",
        "remove images from the node",
        "machine.image",
        "rm",
        needs=NOTHING,
        linux=True,
        aliases=("remove",),
    ),
    Command(
        SUB, "lab up", "start a lab and wait until its nodes are Ready", "machine.lab", "up", needs=NOTHING
    ),
    Command(SUB, "lab down", "stop a lab and delete its files", "machine.lab", "down", needs=NOTHING),
    Command(
        SUB,
        "lab status",
        "show the machines of a lab and how they are connected",
        "machine.lab",
        "status",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "lab power",
        "turn the power of a simulated machine off or on",
        "machine.lab",
        "power",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "lab cable",
        "disconnect or reconnect the network cable of a simulated machine",
        "machine.lab",
        "cable",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "lab loss",
        "drop some of the packets of a simulated machine",
        "machine.lab",
        "loss",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "lab latency",
        "delay the packets of a simulated machine",
        "machine.lab",
        "latency",
        needs=NOTHING,
    ),
    Command(SUB, "lab exec", "run a command on a simulated machine", "machine.lab", "exec", needs=NOTHING),
    Command(
        SUB,
        "top boards",
        "show the load, temperature and budgets of boards",
        "cluster.top",
        "boards",
        aliases=("board",),
    ),
    Command(
        SUB, "mqtt connect", "publish the cluster's state to your own MQTT broker", "cluster.mqtt", "connect"
    ),
    Command(SUB, "mqtt disconnect", "stop publishing to an MQTT broker", "cluster.mqtt", "disconnect"),
    Command(
        SUB, "mqtt add-user", "create a user for the server's own MQTT broker", "cluster.mqtt", "add_user"
    ),
    Command(
        SUB,
        "mqtt remove-user",
        "remove a user from the server's own MQTT broker",
        "cluster.mqtt",
        "remove_user",
    ),
    Command(
        SUB,
        "mqtt list",
        "list the brokers and users, and the state of their connections",
        "cluster.mqtt",
        "list",
    ),
    Command(SUB, "mqtt ca", "print the CA certificate of the server's own MQTT broker", "cluster.mqtt", "ca"),
    Command(SUB, "node ssh", "log in to a node through its connection to the server", "node.ssh", "ssh"),
    Command(SUB, "node ssh-config", "print the settings for ssh, scp and rsync", "node.ssh", "config"),
    Command(SUB, "node proxy", "connect standard input and output to a node's SSH server", "node.proxy"),
    Command(
        SUB, "volume list", "list the local volumes with their copies and backups", "cluster.volume", "list"
    ),
    Command(SUB, "volume move", "move a volume and its pods to another node", "cluster.volume", "move"),
    Command(
        SUB,
        "volume use-standby",
        "replace a volume's lost data with its standby copy",
        "cluster.volume",
        "use_standby",
    ),
    Command(
        SUB,
        "volume start-empty",
        "replace a volume's lost data with an empty directory",
        "cluster.volume",
        "start_empty",
    ),
    Command(
        SUB,
        "backup configure",
        "set the destination, the schedule and the retention of backups",
        "backup.configure",
        "configure",
    ),
    Command(SUB, "backup key", "print the key that encrypts the backups", "backup.configure", "key"),
    Command(SUB, "backup disable", "stop taking backups", "backup.configure", "disable"),
    Command(SUB, "backup list", "list the backups", "backup.manage", "list"),
    Command(SUB, "backup run", "take backups now", "backup.manage", "run"),
    Command(SUB, "backup verify", "check that the backups are intact", "backup.manage", "verify"),
    Command(SUB, "backup delete", "delete the backups of a deleted volume", "backup.manage", "delete"),
    Command(SUB, "backup restore", "replace the data of volumes with their backups", "backup.restore"),
    Command(
        SUB,
        "backup restore-server",
        "restore the server on a new machine",
        "backup.restore_server",
        needs=NOTHING,
        linux=True,
    ),
    Command(SUB, "token create", "create a join token and print it", "cluster.token", "create"),
    Command(SUB, "token list", "list the join tokens", "cluster.token", "list"),
    Command(SUB, "token delete", "delete a join token", "cluster.token", "delete"),
    Command(SUB, "token ca-hash", "print a join token that has no secret", "cluster.token", "ca_hash"),
    Command(SUB, "user add", "create a user and write a kubeconfig for that user", "cluster.user", "add"),
    Command(SUB, "user list", "list the users and their roles", "cluster.user", "list"),
    Command(SUB, "user remove", "end a user's access", "cluster.user", "remove"),
    Command(
        SUB, "snapshot save", "save the cluster's state while the server runs", "machine.snapshot", "save"
    ),
    Command(
        SUB,
        "snapshot restore",
        "replace the cluster's state with a snapshot",
        "machine.snapshot",
        "restore",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        SUB,
        "snapshot undo",
        "return to the state from before the last restore",
        "machine.snapshot",
        "undo",
        needs=NOTHING,
        linux=True,
    ),
    Command(SUB, "snapshot ls", "list the snapshots on the server", "machine.snapshot", "ls"),
    Command(
        SUB, "snapshot prune", "delete old and damaged snapshots from the server", "machine.snapshot", "prune"
    ),
    Command(SUB, "snapshot key", "print the key that encrypts snapshots", "machine.snapshot", "key"),
    Command(
        SUB,
        "snapshot new-key",
        "replace a lost snapshot key",
        "machine.snapshot",
        "new_key",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        SUB,
        "etcd member-list",
        "list the servers and the health of their etcd members",
        "cluster.etcd",
        "member_list",
    ),
    Command(SUB, "etcd leave", "remove a server from the cluster", "cluster.etcd", "leave"),
    Command(
        SUB,
        "store migrate",
        "move the cluster's state to etcd or to SQLite",
        "machine.store",
        "migrate",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "staged-rollout status",
        "show the progress of a rollout by wave and node",
        "cluster.staged_rollout",
        "status",
    ),
    Command(
        SUB,
        "staged-rollout pause",
        "stop a rollout from updating further nodes",
        "cluster.staged_rollout",
        "pause",
    ),
    Command(
        SUB,
        "staged-rollout resume",
        "continue a paused rollout, or retry one that has failed",
        "cluster.staged_rollout",
        "resume",
    ),
    Command(
        SUB, "staged-rollout abort", "roll an unfinished rollout back", "cluster.staged_rollout", "abort"
    ),
    Command(
        SUB,
        "staged-rollout pin",
        "keep a node on one revision of a workload",
        "cluster.staged_rollout",
        "pin",
    ),
    Command(
        SUB,
        "staged-rollout unpin",
        "let a pinned node follow the rollouts again",
        "cluster.staged_rollout",
        "unpin",
    ),
    Command(
        SUB,
        "secrets-encrypt status",
        "list the keys that encrypt Secrets",
        "cluster.secrets_encrypt",
        "status",
    ),
    Command(
        SUB,
        "secrets-encrypt rotate-keys",
        "encrypt all Secrets with a new key",
        "cluster.secrets_encrypt",
        "rotate_keys",
    ),
    Command(
        SUB,
        "certificate check",
        "show when the certificates of the servers and nodes expire",
        "machine.certificate",
        "check",
    ),
    Command(
        SUB, "certificate rotate", "reissue the certificates of the servers", "machine.certificate", "rotate"
    ),
    Command(
        SUB,
        "certificate rotate-ca",
        "replace all CAs, keys and tokens of the cluster",
        "machine.certificate",
        "rotate_ca",
    ),
    Command(
        SUB,
        "board list",
        "list the cluster's boards and the boards that wait for approval",
        "board.list_boards",
    ),
    Command(SUB, "board approve", "allow waiting boards to join the cluster", "board.approve"),
    Command(SUB, "board deny", "reject the join requests of waiting boards", "board.deny"),
    Command(
        SUB, "board remove", "remove boards from the cluster and revoke their certificates", "board.remove"
    ),
    Command(
        SUB,
        "board prepare",
        "prepare a flashed SD card, or this running board, to be a node",
        "board.prepare",
        needs=NOTHING,
    ),
    Command(
        SUB,
        "board check",
        "check that this board meets the requirements of a node",
        "board.check",
        needs=NOTHING,
        linux=True,
    ),
    Command(
        SUB,
        "board try",
        "boot a new kernel or system once, and keep it if the node is healthy",
        "board.try_boot",
        needs=NOTHING,
        linux=True,
    ),
)
BY_NAME = {command.name: command for command in COMMANDS}


def belongs_to_kubectl(name: str, arguments: Sequence[str]) -> bool:
    """Return True if kubectl provides the command.

    The command `top` belongs to kubectl, except for `top boards` and the help page that lists it. Of
    `certificate`, kubectl provides only `approve` and `deny`.
    """
    if name == "certificate":
        return split_command_name(arguments)[0] in {"approve", "deny"}
    if name == "top":
        return split_command_name(arguments)[0] not in {"boards", "board"} and not (
            arguments and set(arguments) <= {"-h", "--help"}
        )
    return name in kubectl.COMMANDS


def subcommands_of(command: Command) -> list[Command]:
    """Return the subcommands of a command, which most commands do not have."""
    return [each for each in SUBCOMMANDS if each.name.startswith(f"{command.name} ")]


def resolve(command: Command, arguments: Sequence[str]) -> tuple[Command, Sequence[str]]:
    """Return the subcommand that the arguments select, and its own arguments.

    Options may come before the subcommand. If no subcommand is selected, the input is returned.

    Raises:
        UsageError: The command or the subcommand does not work on this operating system.
    """
    _check_platform(command)
    by_word = {word: each for each in subcommands_of(command) for word in each.words}
    for word in filter(by_word.__contains__, split_command(arguments)[0]):
        _check_platform(by_word[word])
        # The word may also be the value of an option, as in `--name list`.
        with_value = {name for name, flag in build_parser(by_word[word]).flags.items() if flag.nargs != 0}
        found, rest = split_command_name(arguments, with_value | FLAGS_WITH_VALUE)
        if found == word:
            return by_word[word], rest
    return command, arguments


def is_supported(command: Command) -> bool:
    """Return True if the command works on this operating system."""
    return not command.linux or sys.platform.startswith("linux")


def _check_platform(command: Command) -> None:
    if not is_supported(command):
        raise UsageError(
            f"edgekube {command.name} works on Linux only. Run it on the board or on the server."
        )


class CommandParser(Parser):
    """The parser of a command. It prints the command's help page and passes arguments on to subcommands."""

    def __init__(self, command: Command) -> None:
        rows = [(each.words[0], summary_of(each)) for each in subcommands_of(command)]
        super().__init__(
            prog=f"edgekube {command.name}",
            summary=command.help,
            listed_commands=[(SUB, rows)] if rows else (),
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
        names = [each.words[0] for each in subcommands_of(command)]
        if names and (word := split_command_name(words)[0]):
            self.error(f'unknown subcommand "{word}"{suggestion(word, names)}')
        if {"-h", "--help"} & set(split_command(words)[0]):
            # While argparse parses intermixed arguments, it changes the attributes that the page shows.
            self.print_help()
            self.exit()
        if names:
            self.error(f"specify a subcommand: {', '.join(names)}")
        return super().parse(words)


def summary_of(command: Command) -> str:
    """Return the text that describes a command in a list of commands."""
    return command.help + "".join(f" (alias: `{alias}`)" for alias in command.aliases)


def build_parser(command: Command) -> Parser:
    """Build the argument parser for one command."""
    parser = CommandParser(command)
    add_command_arguments(command, parser)
    if command.group == BUILT_IN:
        parser.description = f"{parser.description}\n        {BUILT_IN_NOTE}"
    return parser


def build_root_parser() -> Parser:
    """Build a parser that has no arguments and holds the help page of `edgekube` itself."""
    parser = Parser(
        prog="edgekube",
        usage="edgekube COMMAND [options]",
        summary="run Kubernetes on fleets of Raspberry Pis and other ARM boards",
        listed_commands=[
            (group, [(each.name, each.help) for each in COMMANDS if each.group == group])
            for group in (MACHINE, FLEET, OTHER, BUILT_IN)
        ],
    )
    others = ", ".join(f"`{name}`" for name in kubectl.COMMANDS if name not in BY_NAME)
    describe(
        parser,
        f"""
        edgekube installs and runs a cluster, manages its boards, and accepts every kubectl command. If
        kubectl is installed, edgekube runs it for those commands. Otherwise, it uses its built-in versions.

        These commands have no built-in version and require kubectl: {others}.
        """,
        examples="""
        # Start a cluster on this machine, with a demo application
        sudo edgekube up --demo

        # Find out what is wrong with a cluster
        edgekube status

        # Print the version of edgekube
        edgekube --version
        """,
    )
    return parser


def add_command_arguments(command: Command, parser: argparse.ArgumentParser) -> None:
    """Add a command's description, its own arguments and its connection options to `parser`."""
    function_of(command, "add")(parser)
    if command.needs == API and not subcommands_of(command):
        add_api_options(parser)
    elif command.needs == KUBECONFIG:
        add_kubeconfig_options(parser)


def function_of(command: Command, prefix: str) -> Any:
    """Import a command's module, and return the command's "add" or "run" function."""
    module = importlib.import_module(f"edgekube.cli.{command.module}")
    return getattr(module, f"{prefix}_{command.suffix}" if command.suffix else prefix)
