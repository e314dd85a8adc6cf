"""The `edgekube` command: runs a verb, and puts its errors into words."""

import os
import sys
from collections.abc import Iterator, Sequence

from edgekube.cli.commands import (
    BY_NAME,
    COMMANDS,
    FLEET,
    MACHINE,
    OBJECTS,
    OTHER,
    PODS,
    module_of,
    parser_of,
)
from edgekube.cli.parsing import (
    NotSupported,
    UsageError,
    split_verb,
)
from edgekube.cli.terminal import escape_controls
from edgekube.lib.errors import EdgekubeError

LOCAL_SERVER = "The connection to the server 127.0.0.1:"
LOCAL_DATA = "/var/lib/edgekube/server"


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
    run_words = getattr(module_of(command), "run_words", None)
    if run_words is not None and (ended := run_words(rest)) is not None:
        return int(ended)
    parser = parser_of(command)
    try:
        code: int = getattr(module_of(command), command.run)(parser.parse(rest))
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
