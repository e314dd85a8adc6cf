"""List every edgekube command with its help text and the module that implements it.

A command's module is imported only when the command is used, which keeps startup fast.
"""

import importlib
from collections.abc import Sequence
from typing import Any, NamedTuple

from edgekube.cli import kubectl
from edgekube.cli.parsing import Parser, add_api_options, add_kubeconfig_options, split_command_name

MACHINE = "Machines"
FLEET = "Cluster"
OTHER = "Other"
BUILT_IN = "kubectl commands that have a built-in version for machines without kubectl"
API = "api"
"""A value of `Command.needs`. The command connects to an API server."""
KUBECONFIG = "kubeconfig"
"""A value of `Command.needs`. The command needs only a kubeconfig."""
NOTHING = ""
"""A value of `Command.needs`. The command gets no shared connection options."""


class Command(NamedTuple):
    """The help text of one command, and the names of the functions that implement it.

    `module` is relative to `edgekube.cli`. In that module, the function named by `add` declares the
    arguments, and the function named by `run` runs the command.
    """

    group: str
    name: str
    help: str
    module: str
    add: str = "add"
    run: str = "run"
    needs: str = API
    linux: bool = False
    """True if the command works only on Linux."""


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
        "import, list and remove the container images of this machine's node",
        "machine.image",
        needs=NOTHING,
        linux=True,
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
    Command(BUILT_IN, "cordon", "mark a node as unschedulable", "kube.drain", "add_cordon", "run_cordon"),
    Command(BUILT_IN, "uncordon", "mark a node as schedulable", "kube.drain", "add_cordon", "run_uncordon"),
    Command(BUILT_IN, "drain", "evict the pods of a node in preparation for maintenance", "kube.drain"),
    Command(BUILT_IN, "version", "print the versions of edgekube and the server", "kube.version"),
    Command(
        FLEET,
        "top",
        "show the load, temperature and resource budgets of boards (run `edgekube top boards`)",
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
    Command(FLEET, "token", "create, list and delete join tokens for nodes", "cluster.token"),
    Command(
        FLEET, "user", "give a colleague access with a kubeconfig, list users and remove them", "cluster.user"
    ),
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
    Command(OTHER, "help", "show help for a command", "", needs=NOTHING),
)
BY_NAME = {command.name: command for command in COMMANDS}


def belongs_to_kubectl(name: str, arguments: Sequence[str]) -> bool:
    """Return True if kubectl provides the command.

    The command `top` belongs to kubectl, except for `top boards`, which only edgekube provides. Of
    `certificate`, kubectl provides only `approve` and `deny`.
    """
    if name == "certificate":
        return split_command_name(arguments)[0] in {"approve", "deny"}
    if name == "top":
        return split_command_name(arguments)[0] not in {"boards", "board"}
    return name in kubectl.COMMANDS


def build_parser(command: Command, *, add_help: bool = True) -> Parser:
    """Build the argument parser for one command."""
    text = command.help[0].upper() + command.help[1:] + "."
    if command.group == BUILT_IN:
        text += " This is the built-in version. If kubectl is installed, edgekube runs kubectl instead."
    parser = Parser(prog=f"edgekube {command.name}", description=text, add_help=add_help)
    add_command_arguments(command, parser)
    return parser


def add_command_arguments(command: Command, parser: Any) -> None:
    """Add a command's own arguments and its connection options to `parser`."""
    getattr(import_command_module(command), command.add)(parser)
    if command.needs == API:
        add_api_options(parser)
    elif command.needs == KUBECONFIG:
        add_kubeconfig_options(parser)


def import_command_module(command: Command) -> object:
    """Import and return the module that implements a command."""
    return importlib.import_module(f"edgekube.cli.{command.module}")
