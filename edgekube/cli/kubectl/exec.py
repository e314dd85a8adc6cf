"""Implement the built-in `edgekube exec`, which runs when kubectl is not installed."""

import argparse
import contextlib
import json
import os
import signal
import sys
import threading
from collections.abc import Iterator

from edgekube.api.errors import from_tree
from edgekube.cli.kubectl.containers import add_container_arguments, choose_container
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import open_session
from edgekube.client.errors import Unreachable
from edgekube.client.websocket import ERROR, RESIZE, STDERR, STDOUT, CommandStream, query_of


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command after `--` runs in a container of the pod. Its exit code becomes that of edgekube.
        """,
        examples="""
        # Run a command
        edgekube exec web-0 -- cat /etc/resolv.conf

        # Open a shell
        edgekube exec -i -t web-0 -- sh
        """,
    )
    add_container_arguments(parser)
    parser.add_argument("-i", "--stdin", action="store_true", help="pass standard input to the container")
    parser.add_argument("-t", "--tty", action="store_true", help="allocate a terminal (requires -i)")
    parser.set_defaults(command=())
    parser.usage = "edgekube exec POD [options] -- COMMAND [ARGUMENT...]"


def run(options: argparse.Namespace) -> int:
    """Run a command in a container, and return the command's exit code."""
    if not options.command:
        raise UsageError(f"specify the command after two dashes: edgekube exec {options.pod} -- COMMAND")
    terminal = options.tty and options.stdin
    if terminal and not sys.stdin.isatty():
        print("Unable to use a TTY - input is not a terminal or the right kind of file", file=sys.stderr)
        terminal = False
    with open_session(options) as session:
        path = session.pods.path(session.namespace, options.pod, "exec")
        query = query_of(
            options.command, choose_container(session, options), stdin=options.stdin, tty=terminal
        )
        stream = CommandStream(session.client, path, query)
        with contextlib.closing(stream), _raw_terminal(enabled=terminal):
            if options.stdin:
                threading.Thread(target=stream.write_from, args=(sys.stdin.fileno(),), daemon=True).start()
            if terminal:
                _forward_terminal_size(stream)
            code = _print_output(stream)
    if code:
        print(f"command terminated with exit code {code}", file=sys.stderr)
    return code


def _print_output(stream: CommandStream) -> int:
    for channel, data in stream:
        if channel == ERROR:
            # This is the last message, so there is no need to wait for the server to close.
            return exit_code(data)
        if channel in {STDOUT, STDERR} and data:
            out = sys.stdout.buffer if channel == STDOUT else sys.stderr.buffer
            out.write(data)
            out.flush()
    raise Unreachable("the server closed the connection before the command ended")


def _forward_terminal_size(stream: CommandStream) -> None:
    """Send the local terminal's size to the container now and whenever it changes."""

    def send(*_: object) -> None:
        size = os.get_terminal_size(sys.stdin.fileno())
        body = json.dumps({"Width": size.columns, "Height": size.lines}).encode()
        stream.post(bytes((RESIZE,)) + body)

    send()
    if sys.platform != "win32":
        signal.signal(signal.SIGWINCH, send)


def exit_code(data: bytes) -> int:
    """Return a container command's exit code from the Status on the exec error channel.

    Raises:
        StatusError: The Status reports a failure other than a nonzero exit code.
    """
    status = json.loads(data)
    if status.get("status") == "Success":
        return 0
    for cause in (status.get("details") or {}).get("causes", ()):
        if cause.get("reason") == "ExitCode":
            return int(cause["message"])
    raise from_tree(status)


@contextlib.contextmanager
def _raw_terminal(*, enabled: bool) -> Iterator[None]:
    """Put the terminal in raw mode, so that every key, including Ctrl-C, is forwarded.

    This does nothing on Windows.
    """
    if not enabled or sys.platform == "win32":
        yield
        return
    import termios  # noqa: PLC0415 - Unix only
    import tty  # noqa: PLC0415

    before = termios.tcgetattr(sys.stdin)
    tty.setraw(sys.stdin)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
