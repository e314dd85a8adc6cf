"""Build command lines for messages, so that the user can paste them into a shell unchanged.

The program's path, sudo and extra options are added where they are needed.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

from edgekube.lib.process.sudo import invoking_uid

SUDO_PATH = frozenset({"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"})
"""The directories that sudo searches on Debian, regardless of PATH (secure_path in sudoers)."""


def sudo_command_line(*arguments: str) -> str:
    """Return a command line that runs edgekube as root, with sudo unless the user is root."""
    start = program() if _is_root_shell() else ["sudo", *program(sudo=True)]
    return shlex.join([*start, *arguments])


def repeat_with_sudo() -> str:
    """Return the current command line with sudo in front.

    The result preserves $KUBECONFIG, which sudo would otherwise remove.
    """
    keep = ["--preserve-env=KUBECONFIG"] if os.environ.get("KUBECONFIG") else []
    return shlex.join(["sudo", *keep, *program(sudo=True), *sys.argv[1:]])


def ssh_tunnel_advice(address: str, port: int) -> str:
    """Return instructions for reaching a loopback port of this machine from a browser, via an SSH tunnel.

    The result is empty if the user is not logged in over SSH or `address` is not a loopback address.
    """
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
    return (
        "You are logged in over SSH. To open the URL on your own computer, first run this on that "
        f"computer:\n  {command}"
    )


def _is_root_shell() -> bool:
    """Return True if the user's shell runs as root. Running under sudo does not count."""
    is_root = getattr(os, "geteuid", lambda: -1)() == 0
    return is_root and invoking_uid() is None


def program(*, sudo: bool = False) -> list[str]:
    """Return the arguments that start this edgekube installation from the user's shell.

    The result is `["edgekube"]` if that name resolves to the running program, and a full path otherwise.

    Args:
        sudo: Check the directories that sudo searches, in addition to PATH.
    """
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


def pasteable(text: str, commands: tuple[str, ...] = ("[a-z]+",)) -> str:
    """Rewrite each `[sudo] edgekube COMMAND` in a message so that it works when pasted.

    `edgekube` becomes a full path if the shell would not find it, and `sudo` is removed for root.

    Args:
        text: The message.
        commands: The command names to recognize after `edgekube`. The default matches every word, which
            suits a text that consists only of commands.
    """
    root = _is_root_shell()

    def call(match: re.Match[str]) -> str:
        sudo = match[1] and not root
        return ("sudo " if sudo else "") + shlex.join(program(sudo=bool(sudo)))

    return re.sub(rf"(?<![\w/.-])((?:sudo )?)edgekube(?= (?:{'|'.join(commands)})\b)", call, text)
