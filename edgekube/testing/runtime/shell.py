"""A minimal POSIX shell that lets the fake runtime run the same test commands as a real one.

It supports commands such as `echo`, `cat`, `sleep`, `exit`, `trap` and `read`, as well as variables, `>&2`,
`;` and `&&`. As in sh, an unknown command exits with code 127.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from edgekube.testing.runtime.process import STDERR, STDOUT, FakeProcess

Builtin = Callable[[FakeProcess, Sequence[str], int], Awaitable[int]]
"""A shell command. It receives the process, the command's arguments and the output channel."""

WORDS = re.compile(r"""'([^']*)'|"([^"]*)"|(&&|[;&\n])|([^\s;&'"]+(?:&[0-9])?)""")
VARIABLE = re.compile(r"\$\{?(\w+)\}?")
NOT_FOUND_EXIT_CODE = 127
FOREVER_SECONDS = 10.0**9


class ShellExit(Exception):
    """Raised by the `exit` command to end the shell."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


async def run(process: FakeProcess, programs: Mapping[str, Builtin]) -> int:
    """Run a simulated process's command line and return its exit code.

    When a signal arrives, the commands that the shell's `trap` registered for it are run.
    """
    main = asyncio.ensure_future(_command(process, process.argv, programs))
    try:
        while True:
            signal = asyncio.ensure_future(process.next_signal())
            await asyncio.wait((main, signal), return_when=asyncio.FIRST_COMPLETED)
            if main.done():
                signal.cancel()
                return main.result()
            await _script(process, signal.result(), programs)
    except ShellExit as end:
        return end.code
    finally:
        main.cancel()
        del main  # The task would form a reference cycle with its exception.


async def _command(process: FakeProcess, argv: Sequence[str], programs: Mapping[str, Builtin]) -> int:
    name = argv[0].rpartition("/")[2] if argv else ""
    if name == "sh" and name not in programs:
        return await _script(process, argv[2], programs) if "-c" in argv[1:2] else 0
    words = [word for word in argv[1:] if word != ">&2"]
    channel = STDERR if ">&2" in argv else STDOUT
    program = programs.get(name) or BUILTINS.get(name)
    if program is None:
        process.emit(STDERR, f"sh: {name}: not found\n".encode())
        return NOT_FOUND_EXIT_CODE
    return await program(process, words, channel)


async def _script(process: FakeProcess, text: str, programs: Mapping[str, Builtin]) -> int:
    code = 0
    previous_separator = ";"
    variables = dict(process.context.env)
    for words, separator in _statements(text):
        skipped = previous_separator == "&&" and code
        previous_separator = separator
        if skipped:
            continue
        argv = [_expand(word, quoted, variables) for word, quoted in words]
        if argv[0] == "read":
            line = await process.readline()
            variables[argv[1]] = line.decode().strip()
            code = 0 if line else 1
        elif separator == "&":
            code = 0  # Background commands are skipped. `wait` never returns.
        else:
            code = await _command(process, argv, programs)
    return code


def _statements(text: str) -> list[tuple[list[tuple[str, bool]], str]]:
    """Split a script into (words, separator) statements. Each word is a (text, is_quoted) pair."""
    statements: list[tuple[list[tuple[str, bool]], str]] = []
    words: list[tuple[str, bool]] = []
    for single, double, separator, plain in WORDS.findall(text):
        if separator:
            if words:
                statements.append((words, separator))
            words = []
        else:
            words.append((single or double or plain, bool(single)))
    return [*statements, (words, ";")] if words else statements


def _expand(word: str, quoted: bool, variables: Mapping[str, str]) -> str:  # noqa: FBT001 - part of a token
    return word if quoted else VARIABLE.sub(lambda match: variables.get(match[1], ""), word)


# --- Commands -----------------------------------------------------------------------------------


async def _echo(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    no_newline = words[:1] == ["-n"]
    process.emit(
        channel, (" ".join(words[1:] if no_newline else words) + ("" if no_newline else "\n")).encode()
    )
    return 0


async def _exit(_process: FakeProcess, words: Sequence[str], _channel: int) -> int:
    raise ShellExit(int(words[0]) if words else 0)


async def _sleep(_process: FakeProcess, words: Sequence[str], _channel: int) -> int:
    await asyncio.sleep(FOREVER_SECONDS if words[:1] == ["infinity"] else float(words[0]))
    return 0


async def _wait(_process: FakeProcess, _words: Sequence[str], _channel: int) -> int:
    await asyncio.sleep(FOREVER_SECONDS)
    return 0


async def _true(_process: FakeProcess, _words: Sequence[str], _channel: int) -> int:
    return 0


async def _false(_process: FakeProcess, _words: Sequence[str], _channel: int) -> int:
    return 1


async def _cat(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    for word in words:
        path, _ = _resolve_path(process, word)
        try:
            process.emit(channel, path.read_bytes())
        except OSError as error:
            process.emit(STDERR, f"cat: {word}: {error.strerror}\n".encode())
            return 1
    while not words and (data := await process.read()):
        process.emit(channel, data)
    return 0


async def _touch(process: FakeProcess, words: Sequence[str], _channel: int) -> int:
    path, read_only = _resolve_path(process, words[0])
    if read_only:
        process.emit(STDERR, f"touch: {words[0]}: Read-only file system\n".encode())
        return 1
    if path != NOWHERE:
        path.touch()
    return 0


async def _printenv(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    env = process.context.env
    if not words:
        process.emit(channel, "".join(f"{key}={value}\n" for key, value in env.items()).encode())
    elif words[0] in env:
        process.emit(channel, f"{env[words[0]]}\n".encode())
    return 0 if not words or words[0] in env else 1


async def _id(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    user, _, group = (process.context.user or "0").partition(":")
    process.emit(channel, f"{group or 0 if words[:1] == ['-g'] else user}\n".encode())
    return 0


async def _hostname(process: FakeProcess, _words: Sequence[str], channel: int) -> int:
    process.emit(channel, f"{process.context.hostname}\n".encode())
    return 0


async def _seq(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    for number in range(1, int(words[-1]) + 1):
        process.emit(channel, b"%d\n" % number)
    return 0


async def _stty(process: FakeProcess, _words: Sequence[str], channel: int) -> int:
    width, height = process.size
    process.emit(channel, b"%d %d\n" % (height, width))
    return 0


async def _trap(process: FakeProcess, words: Sequence[str], _channel: int) -> int:
    for name in words[1:]:
        process.traps[f"SIG{name.removeprefix('SIG')}"] = words[0]
    return 0


async def _tail(process: FakeProcess, words: Sequence[str], _channel: int) -> int:
    """Simulate `tail -c 64m /dev/zero`, which uses that much memory to provoke an OOM kill."""
    size = int(words[1].rstrip("m")) << 20 if words[:1] == ["-c"] else 0
    limit = process.context.memory
    if limit is not None and size > limit:
        process.oom = True
        raise ShellExit(137)
    await asyncio.sleep(FOREVER_SECONDS)
    return 0


async def _timeout(process: FakeProcess, words: Sequence[str], channel: int) -> int:
    """Simulate `timeout 0 COMMAND`, which runs the command without a time limit."""
    return await BUILTINS[Path(words[1]).name](process, words[2:], channel)


NOWHERE = Path("/nonexistent/in-image")


def _resolve_path(process: FakeProcess, target: str) -> tuple[Path, bool]:
    """Return the node's path for a path in the container, and whether that path is read-only."""
    mounts = process.context.mounts
    for mount in sorted(mounts, key=len, reverse=True):
        if target == mount or target.startswith(f"{mount.rstrip('/')}/"):
            source, read_only = mounts[mount]
            return source / target[len(mount) :].lstrip("/"), read_only
    return NOWHERE, process.context.read_only_root


BUILTINS: Mapping[str, Builtin] = {
    "echo": _echo,
    "exit": _exit,
    "sleep": _sleep,
    "wait": _wait,
    "true": _true,
    "false": _false,
    "cat": _cat,
    "touch": _touch,
    "printenv": _printenv,
    "env": _printenv,
    "id": _id,
    "hostname": _hostname,
    "seq": _seq,
    "stty": _stty,
    "trap": _trap,
    "tail": _tail,
    "timeout": _timeout,
}
