"""The `edgekube` command: a table of verbs. Modules are imported when their verb is used."""

import importlib
import os
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from edgekube.cli.parsing import (
    NotSupported,
    Parser,
    UsageError,
    add_api_options,
    add_kubeconfig_options,
    split_verb,
)
from edgekube.cli.terminal import escape_controls
from edgekube.lib.errors import EdgekubeError

MACHINE, OBJECTS, PODS, FLEET, OTHER = "Machines", "Objects", "Pods", "Cluster", "Other"
API, KUBECONFIG, NOTHING = "api", "kubeconfig", ""
"""What a verb needs: a connection to an API server, a kubeconfig, neither."""


LOCAL_SERVER = "The connection to the server 127.0.0.1:"
LOCAL_DATA = "/var/lib/edgekube/server"


class Command(NamedTuple):
    """One verb: its help, and where its two functions are (`module:add:run`)."""

    group: str
    name: str
    help: str
    module: str
    add: str = "add"
    run: str = "run"
    needs: str = API
    linux: bool = False
    """Works on Linux only."""


COMMANDS = (
    Command(MACHINE, "up", "start a cluster on this machine and wait until it is ready", "up", needs=NOTHING, linux=True),
    Command(MACHINE, "down", "stop the cluster on this machine; its data stays", "down", needs=NOTHING, linux=True),
    Command(MACHINE, "status", "show what runs on this machine, what is wrong, and what to do", "status", needs=NOTHING, linux=True),
    Command(MACHINE, "install", "run server, agent or both as services that start at every boot", "install", needs=NOTHING, linux=True),
    Command(MACHINE, "uninstall", "remove pods, services, settings and data from this machine", "uninstall", needs=NOTHING, linux=True),
    Command(MACHINE, "doctor", "check this machine or all nodes, and fix their boot settings", "doctor"),
    Command(MACHINE, "bundle", "collect packages and images for boards without a network", "bundle", needs=NOTHING),
    Command(MACHINE, "service", "run an installed service in the foreground, as its unit does", "service", needs=NOTHING, linux=True),
    Command(MACHINE, "server", "run the control plane in the foreground", "server", needs=NOTHING, linux=True),
    Command(MACHINE, "agent", "run a node in the foreground", "agent", needs=NOTHING, linux=True),
    Command(MACHINE, "ingress", "run the ingress controller in the foreground, with HAProxy", "ingress", needs=KUBECONFIG, linux=True),
    Command(MACHINE, "image", "import images from archives into this machine's node", "image", needs=NOTHING, linux=True),
    Command(MACHINE, "lab", "run a test cluster of several machines in network namespaces", "lab", needs=NOTHING, linux=True),
    Command(OBJECTS, "get", "display one or many resources", "get"),
    Command(OBJECTS, "describe", "show details of a resource and its events", "describe"),
    Command(OBJECTS, "apply", "create or update resources from manifests", "apply"),
    Command(OBJECTS, "delete", "delete resources by file, name or selector", "delete"),
    Command(OBJECTS, "scale", "set the number of replicas", "rollout", "add_scale", "run_scale"),
    Command(OBJECTS, "rollout", "manage the rollout of a workload", "rollout", "add_rollout", "run_rollout"),
    Command(PODS, "logs", "print the logs of containers", "logs"),
    Command(PODS, "exec", "execute a command in a container", "exec", "add_exec", "run_exec"),
    Command(PODS, "attach", "attach to a running container", "exec", "add_attach", "run_attach"),
    Command(PODS, "top", "display the CPU and memory use of nodes, pods or boards", "top"),
    Command(FLEET, "cordon", "mark a node as unschedulable", "drain", "add_cordon", "run_cordon"),
    Command(FLEET, "uncordon", "mark a node as schedulable", "drain", "add_cordon", "run_uncordon"),
    Command(FLEET, "drain", "evict the pods of a node in preparation for maintenance", "drain"),
    Command(FLEET, "dashboard", "open the web page that says whether everything is all right", "dashboard"),
    Command(FLEET, "mqtt", "publish the state of boards to Home Assistant and other MQTT dashboards", "mqtt"),
    Command(FLEET, "kubeconfig", "print this machine's admin kubeconfig, or merge it into yours", "kubeconfig", needs=NOTHING),
    Command(FLEET, "board", "list, approve, remove, prepare and check boards", "board", needs=NOTHING),
    Command(FLEET, "token", "create, list and delete join tokens for nodes", "token"),
    Command(FLEET, "snapshot", "save the cluster's state to a file, or restore it", "snapshot"),
    Command(FLEET, "etcd", "list the members of a cluster of several servers, or remove one", "etcd"),
    Command(FLEET, "store", "move a stopped server's state between the embedded store and etcd", "store", needs=NOTHING, linux=True),
    Command(FLEET, "secrets-encrypt", "show or replace the key that Secrets are encrypted with on the server's disk", "secrets_encrypt"),
    Command(OTHER, "completion", "print the completion script for a shell", "completion", needs=NOTHING),
    Command(OTHER, "version", "print the client and server version", "version"),
    Command(OTHER, "help", "show help for a command", "", needs=NOTHING),
)  # fmt: skip
BY_NAME = {command.name: command for command in COMMANDS}


def parser_of(command: Command, *, add_help: bool = True) -> Parser:
    """Return the parser of one verb."""
    text = command.help[0].upper() + command.help[1:] + "."
    parser = Parser(prog=f"edgekube {command.name}", description=text, add_help=add_help)
    declare(command, parser)
    return parser


def declare(command: Command, parser: Any) -> None:
    """Declare a verb's options."""
    getattr(_module(command), command.add)(parser)
    if command.needs == API:
        add_api_options(parser)
    elif command.needs == KUBECONFIG:
        add_kubeconfig_options(parser)


def usage() -> str:
    """Return the list of verbs."""
    from edgekube.cli import kubectl  # noqa: PLC0415 - only help and unknown verbs need it

    lines = [
        "Kubernetes for fleets of Raspberry Pis and other ARM boards.",
        "",
        "Usage: edgekube [OPTIONS] COMMAND …",
    ]
    for group in (MACHINE, OBJECTS, PODS, FLEET, OTHER):
        rows = [f"  {each.name:<15} {each.help}" for each in COMMANDS if each.group == group]
        lines += ["", f"{group}:", *rows]
    lines += ["", "Run by kubectl, with the same kubeconfig:"]
    lines += [f"  {row}" for row in _wrapped(kubectl.VERBS)]
    lines += ["", "Use 'edgekube COMMAND --help' for the options of a command."]
    return "\n".join(lines) + "\n"


def _wrapped(words: Sequence[str]) -> list[str]:
    import textwrap  # noqa: PLC0415 - only help needs it

    return textwrap.wrap(", ".join(words), 76, break_on_hyphens=False)


def run(words: Sequence[str]) -> int:
    """Run a command line and return its exit code; raises EdgekubeError, OSError, groups of them."""
    name, rest = split_verb(words)
    if name == "help":
        name, rest = split_verb(rest)
        rest = [*rest, "--help"]
    if not name:
        return _without_verb(rest)
    command = BY_NAME.get(name)
    if command is None:
        from edgekube.cli import kubectl  # noqa: PLC0415 - not for verbs of our own

        return kubectl.run_unknown(name, words, list(BY_NAME))
    if command.linux and not sys.platform.startswith("linux"):
        raise UsageError(f"edgekube {name} works on Linux only; run it on the board, or on the server")
    # A command with a table of verbs of its own loads only the one that is named.
    run_words = getattr(_module(command), "run_words", None)
    if run_words is not None and (ended := run_words(rest)) is not None:
        return int(ended)
    parser = parser_of(command)
    try:
        code: int = getattr(_module(command), command.run)(parser.parse(rest))
    except NotSupported:
        from edgekube.cli import kubectl  # noqa: PLC0415 - not for options of our own

        if name not in kubectl.SHARED or not kubectl.find():
            raise
        return kubectl.run(words)
    return code


def _without_verb(words: Sequence[str]) -> int:
    if "--version" in words:
        return run(["version", "--client"])
    unknown = [word for word in words if word not in {"-h", "--help"}]
    sys.stdout.write(usage())
    return 1 if unknown else 0


def _module(command: Command) -> object:
    return importlib.import_module(f"edgekube.cli.{command.module}")


def main() -> None:
    """Run the command line and exit with its code."""
    if "_ARGCOMPLETE" in os.environ:
        from edgekube.cli import completion  # noqa: PLC0415 - the shell asks

        completion.answer()
    try:
        code = run(sys.argv[1:])
        sys.stdout.flush()
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:
        # Somebody closed our output, e.g. `| head`: no more to say (SIGPIPE's default, in Python).
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    except (EdgekubeError, OSError, UnicodeError, BaseExceptionGroup) as error:
        for each in leaves(error):
            if not isinstance(each, EdgekubeError | OSError | UnicodeError):
                raise
            print(escape_controls(_with_hints(message_of(each))), file=sys.stderr)
        code = 1
    sys.exit(code)


def _with_hints(message: str) -> str:
    """Return an error's message with command lines that can be pasted, and what to do about the local cluster."""
    from edgekube.cli import hints  # noqa: PLC0415 - only for errors

    if LOCAL_SERVER in message and os.path.exists(LOCAL_DATA):  # noqa: PTH110 - pathlib is not needed else
        message += "\nIs the cluster on this machine stopped? Start it: sudo edgekube up"
    elif "failed to verify certificate" in message and os.path.exists(LOCAL_DATA):  # noqa: PTH110
        message += "\nWas the cluster on this machine made anew? Take its keys over: sudo edgekube kubeconfig --merge"
    return hints.pasteable(message, tuple(BY_NAME))


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors that a group of groups holds."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from leaves(each)
    else:
        yield error


def message_of(error: BaseException) -> str:
    """Return what kubectl would print for an error."""
    reason = getattr(error, "reason", "")
    if isinstance(error, UnicodeError):
        return f"error: the input is not UTF-8 text: {error}"
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        return f"error: {where}{error.strerror or error}"
    if reason == "Unauthorized":
        return "error: You must be logged in to the server (Unauthorized)"
    if isinstance(reason, str) and reason:
        return f"Error from server ({reason}): {error}"
    text = str(error)
    return text if text.startswith(("The connection to", "Unable to connect")) else f"error: {text}"


if __name__ == "__main__":
    main()
