"""Provide the `edgekube` entry point, which runs a command and prints its errors."""

import os
import sys
from collections.abc import Sequence

from edgekube.cli import habits
from edgekube.cli.commands import COMMAND_WORDS, ROOT, SERVICES, SESSION, build_parser, function_of, resolve
from edgekube.cli.kubectl import SUBCOMMANDS as BUILT_IN
from edgekube.cli.kubectl import program as kubectl
from edgekube.cli.parsing import NotSupported, UsageError, split_command_name
from edgekube.cli.terminal import escape_controls
from edgekube.lib.errors import EdgekubeError, leaf_exceptions

LOCAL_SERVER = "The connection to the server 127.0.0.1:"
LOCAL_DATA = "/var/lib/edgekube/server"
OWN_VERSION = ("kubectl", "version", "--client")
SERVICE_COMMANDS = frozenset(each.name for each in SERVICES)


def run(words: Sequence[str]) -> int:
    """Run a command line and return its exit code. On Unix, an installed kubectl replaces this process.

    Raises:
        EdgekubeError, OSError, or an ExceptionGroup of them: The command failed.
    """
    name, rest = split_command_name(words)
    if not name and "--version" in rest:
        return _run_own_command(OWN_VERSION)
    if not name:
        _run_own_command(["help"])
        return 0 if set(rest) <= {"-h", "--help"} else 1
    if name == "help" and (topic := kubectl.arguments_for(rest, os.environ)):
        if kubectl.find(split_command_name(topic)[0], os.environ):
            return _run_kubectl_command([*topic, "--help"])
        return _run_own_command(["help", "kubectl", *topic])
    if (arguments := kubectl.arguments_for(words, os.environ)) is not None:
        return _run_kubectl_command(habits.with_kubectl_name(arguments))
    return _run_own_command(words)


def _run_kubectl_command(words: Sequence[str]) -> int:
    """Run kubectl if it is installed, and the built-in version of the command otherwise."""
    name, rest = split_command_name(words)
    if program := kubectl.find(name, os.environ):
        if name == "version" and not any(
            word.startswith(("-o", "--output", "-h", "--help")) for word in rest
        ):
            _run_own_command(OWN_VERSION)
        return kubectl.run(program, words, command=name)
    if name and name not in {"rollout", *(each.name for each in BUILT_IN)}:
        raise UsageError(
            f'"{name}" requires kubectl, which was not found on PATH.{habits.advice(["kubectl", *words])}\n'
            f"{kubectl.INSTALL_HINT}"
        )
    try:
        return _run_own_command(words if name == "rollout" else ["kubectl", *(words or ["--help"])])
    except NotSupported as error:
        raise NotSupported(
            f'{error}\nkubectl was not found on PATH, and the built-in "{name}" supports only some of its '
            f"arguments.\n{kubectl.INSTALL_HINT}"
        ) from error


def _run_own_command(words: Sequence[str]) -> int:
    command, arguments = resolve(ROOT, words)
    try:
        options = build_parser(command).parse(arguments)
        if command.needs != SESSION:
            return function_of(command, "run")(options) or 0
        from edgekube.cli.session import open_server_session  # noqa: PLC0415 - saves memory in services

        with open_server_session(options) as session:
            return function_of(command, "run")(session, options) or 0
    except NotSupported as error:
        message, _, rest = str(error).partition("\n")
        hint = habits.advice([*command.name.split(), *arguments]) if arguments else ""
        raise NotSupported(f"{message}{hint}\n{rest}".rstrip()) from error


def main() -> None:
    """Run the command line and exit with its code."""
    if "_ARGCOMPLETE" in os.environ:
        from edgekube.cli import completion  # noqa: PLC0415 - needed only for completion

        completion.print_completions()
    try:
        code = run(sys.argv[1:])
        sys.stdout.flush()
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:
        # The reader closed the pipe, as `| head` does. Exit silently, like a program that is killed by
        # SIGPIPE.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    except (EdgekubeError, OSError, UnicodeError, BaseExceptionGroup) as error:
        for each in leaf_exceptions(error):
            if not isinstance(each, EdgekubeError | OSError | UnicodeError):
                raise
            print(escape_controls(_with_hints(each, sys.argv[1:])), file=sys.stderr)
        code = 1
    sys.exit(code)


def _with_hints(error: Exception, words: Sequence[str]) -> str:
    """Return the error of the command line `words`, with a likely cause and its troubleshooting section.

    Also rewrite the commands in the message so that they work when pasted into the user's shell.
    """
    from edgekube.cli import hints  # noqa: PLC0415 - only for errors
    from edgekube.cli.status.connection import reason_of  # noqa: PLC0415 - only for errors
    from edgekube.lib.problems.catalog import INDEX, section_of  # noqa: PLC0415 - only for errors

    message = "\n".join((format_error(error), *getattr(error, "__notes__", ())))
    reason = reason_of(error) if os.path.exists(LOCAL_DATA) else ""  # noqa: PTH110 - avoids importing pathlib
    if reason == "ConnectionRefused" and LOCAL_SERVER in message:
        message += "\nIs the cluster on this machine stopped? Start it: sudo edgekube up"
    elif reason == "CertificateInvalid":
        message += (
            "\nWas the cluster on this machine recreated? Update your credentials: sudo edgekube "
            "user kubeconfig --merge"
        )
    if (section := section_of(getattr(error, "problem_reason", "") or reason_of(error))) != INDEX:
        # Status reports quote the last line of a service's log, so that line must still contain the error.
        message += f" (see {section})" if SERVICE_COMMANDS.intersection(words[:1]) else f"\nSee {section}"
    return hints.pasteable(message, COMMAND_WORDS)


def format_error(error: BaseException) -> str:
    """Format an exception as kubectl would print it."""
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
