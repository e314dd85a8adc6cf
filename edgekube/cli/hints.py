"""Command lines that work when pasted: with the program's path, sudo and options where they are needed."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

from edgekube.lib.process.sudo import invoking_uid

SUDO_PATH = frozenset({"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"})
"""Where sudo looks for programs on Debian, whatever the caller's PATH is (secure_path in sudoers)."""


def command_line(*words: str) -> str:
    """Return how to call edgekube with `words` from the shell that called it now."""
    return shlex.join([*program(), *words])


def sudo_command_line(*words: str) -> str:
    """Return a command line that runs edgekube with `words` as root. It starts with sudo unless the user is root."""
    if _is_root_shell():
        return command_line(*words)
    return shlex.join(["sudo", *program(sudo=True), *words])


def repeat_with_sudo() -> str:
    """Return the current command line with sudo in front. It keeps $KUBECONFIG, which sudo would remove."""
    keep = ["--preserve-env=KUBECONFIG"] if os.environ.get("KUBECONFIG") else []
    return shlex.join(["sudo", *keep, *program(sudo=True), *sys.argv[1:]])


def ssh_tunnel_advice(address: str, port: int) -> str:
    """Return how a user who is logged in over SSH opens a loopback port in a browser, or else an empty string."""
    from edgekube.lib.net.hosts import is_loopback, url_host  # noqa: PLC0415 - most commands do not need it

    # The variable holds the client's address and port, then the server's (ssh(1)).
    connection = os.environ.get("SSH_CONNECTION", "").split()
    if len(connection) != 4 or not is_loopback(address):
        return ""
    user = os.environ.get("SUDO_USER") or os.environ.get("USER")
    destination = f"{user}@{connection[2]}" if user else connection[2]
    ssh_port = [] if connection[3] == "22" else ["-p", connection[3]]
    host = url_host(address)
    command = shlex.join(["ssh", "-N", "-L", f"{host}:{port}:{host}:{port}", *ssh_port, destination])
    return f"You are logged in over SSH. To open the URL on your own computer, first run this there:\n  {command}"


def _is_root_shell() -> bool:
    """Return whether the user's shell runs as root. A command that was started by sudo does not count."""
    is_root = getattr(os, "geteuid", lambda: -1)() == 0
    return is_root and invoking_uid() is None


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
    root = _is_root_shell()

    def call(match: re.Match[str]) -> str:
        sudo = match[1] and not root
        return ("sudo " if sudo else "") + shlex.join(program(sudo=bool(sudo)))

    return re.sub(rf"(?<![\w/.-])((?:sudo )?)edgekube(?= (?:{'|'.join(verbs)})\b)", call, text)
