"""Command lines that work when pasted: with the program's path, sudo and options where they are needed."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

SUDO_PATH = frozenset({"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"})
"""Where sudo looks for programs on Debian, whatever the caller's PATH is (secure_path in sudoers)."""


def command_line(*words: str) -> str:
    """Return how to call edgekube with `words` from the shell that called it now."""
    return shlex.join([*program(), *words])


def program(*, sudo: bool = False) -> list[str]:
    """Return `edgekube` if the shell (with `sudo`: sudo) finds this very program by that name, else its full path."""
    called = Path(sys.argv[0])
    if called.suffix == ".py":
        # A systemd service runs as a module, but its log should name the command that users type.
        is_service = os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
        if is_service and shutil.which("edgekube"):
            return ["edgekube"]
        return [sys.executable, "-m", "edgekube.cli.main"]
    found = shutil.which("edgekube")
    same = found and os.path.exists(called) and os.path.samefile(found, called)  # noqa: PTH110, PTH121
    if found and same and (not sudo or str(Path(found).parent) in SUDO_PATH):
        return ["edgekube"]
    return [str(called.absolute())]


def pasteable(text: str, verbs: tuple[str, ...]) -> str:
    """Return a message whose command lines, `[sudo] edgekube VERB …`, begin with what the shell finds; root needs no sudo."""
    root = getattr(os, "geteuid", lambda: -1)() == 0

    def call(match: re.Match[str]) -> str:
        sudo = match[1] and not root
        return ("sudo " if sudo else "") + shlex.join(program(sudo=bool(sudo)))

    return re.sub(rf"(?<![\w/.-])((?:sudo )?)edgekube(?= (?:{'|'.join(verbs)})\b)", call, text)
