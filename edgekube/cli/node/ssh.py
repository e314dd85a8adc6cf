"""Implement `edgekube node ssh` and `edgekube node ssh-config`, which share one set of OpenSSH options.

The Ansible inventory plugin takes the same options from the output of `ssh-config`.
"""

import argparse
import hashlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from edgekube.cli.names import node_name
from edgekube.cli.node.proxy import HOST_KEY_ALIAS, add_wait
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import required_kubeconfig_files
from edgekube.client import kubeconfig

SUFFIX = ".edgekube"
FIXED_OPTIONS = {
    "HostKeyAlias": HOST_KEY_ALIAS,
    "StrictHostKeyChecking": "yes",
    "UpdateHostKeys": "no",
    # Root on a stolen board could use these to log in to the other boards, or to read the user's keystrokes.
    "ForwardAgent": "no",
    "ForwardX11": "no",
    # Without this, a session would hang forever if the API server lost its power.
    "ServerAliveInterval": "30",
}


def add_ssh(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube node ssh` and add its arguments."""
    describe(
        parser,
        """
        The command runs `ssh`, which logs in with your usual key or password. It accepts only the host keys
        that the node's agent reports. The arguments after `--` are passed to `ssh`, and can be options or a
        command. The session ends if the agent or the server restarts.

        The node needs no open port. You need the ClusterRole `edgekube:node-ssh` or `cluster-admin`.
        """,
        examples="""
        # Open a shell
        edgekube node ssh pi@shop-17

        # Run a command
        edgekube node ssh pi@shop-17 -- uptime

        # Use another key, and forward a port
        edgekube node ssh pi@shop-17 -- -i ~/.ssh/fleet -L 8080:localhost:80
        """,
    )
    parser.add_argument("target", metavar="[USER@]NAME", help="the account and the name of the node")
    add_wait(parser)
    parser.set_defaults(command=())
    parser.usage = "edgekube node ssh [USER@]NAME [options] [-- SSH_ARGUMENT...]"


def add_ssh_config(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube node ssh-config` and add its arguments."""
    describe(
        parser,
        """
        Add the output to `~/.ssh/config`, above any `Host *` block. Every program that uses OpenSSH can then
        reach a node as `NAME.edgekube`. The settings name the current kubeconfig context, so they stay with
        this cluster when you switch to another one.
        """,
        examples="""
        # Print the settings
        edgekube node ssh-config

        # Reach the nodes of a second cluster as NAME.staging
        edgekube node ssh-config --context staging --suffix .staging
        """,
    )
    parser.add_argument(
        "--suffix", default=SUFFIX, metavar="TEXT", help="the text that follows a node's name in a host name"
    )
    add_wait(parser)


def run_ssh(options: argparse.Namespace) -> int:
    """Run `ssh`, and return its exit code. On Unix, `ssh` replaces this process."""
    user, _, name = options.target.rpartition("@")
    host = node_name(name) + SUFFIX
    program = shutil.which("ssh")
    if program is None:
        raise UsageError("ssh was not found on PATH. Install OpenSSH, such as the package openssh-client")
    # A shared connection to this host name could belong to a node of another cluster.
    settings = _ssh_options(options, SUFFIX) | {"ControlPath": "none"}
    flags = [f"-o{key}={value}" for key, value in settings.items()]
    command = [program, *flags, *(["-l", user] if user else []), host, *options.command]
    if sys.platform == "win32":
        signal.signal(signal.SIGINT, lambda *_: None)
        return subprocess.call(command)  # noqa: S603 - the user's own arguments
    return os.execv(program, command)  # noqa: S606 - the user's own arguments


def run_ssh_config(options: argparse.Namespace) -> None:
    """Print a `Host` block for OpenSSH's configuration file."""
    if not re.fullmatch(r"\.[-a-z0-9.]+", options.suffix):
        raise UsageError("--suffix must be a dot followed by lowercase letters, digits, '-' or '.'")
    settings = _ssh_options(options, options.suffix)
    print(f"Host *{options.suffix}")
    for key, value in settings.items():
        print(f"    {key} {value}")


def _ssh_options(options: argparse.Namespace, suffix: str) -> dict[str, str]:
    """Return the OpenSSH options for hosts that are named after a node and end with `suffix`."""
    connection = _connection_flags(options)
    # Nodes of different clusters can have the same name, so each cluster gets its own directory.
    cluster = hashlib.sha256(repr(connection).encode()).hexdigest()[:8]
    folder = kubeconfig.home_directory(os.environ) / ".kube" / "cache" / "edgekube-ssh" / cluster
    known_hosts = f"{_escape_tokens(folder.as_posix())}/%h"
    flags = [*connection, f"--suffix={suffix}", *([f"--wait={options.wait:.0f}s"] if options.wait else [])]
    words = [
        *map(_escape_tokens, (*_own_command(), "node", "proxy", *flags)),
        *(f"--known-hosts={known_hosts}", "--port=%p", "%h"),
    ]
    join = subprocess.list2cmdline if sys.platform == "win32" else shlex.join
    return {"ProxyCommand": join(words), "UserKnownHostsFile": f'"{known_hosts}"', **FIXED_OPTIONS}


def _connection_flags(options: argparse.Namespace) -> list[str]:
    """Return the flags that select the same cluster and user as `options`, in any later environment."""
    files = required_kubeconfig_files(options.kubeconfig)
    values = [
        # `--kubeconfig` cannot name several files. In that case, the proxy depends on $KUBECONFIG.
        ("kubeconfig", files[0].absolute() if len(files) == 1 else ""),
        ("context", options.context or kubeconfig.current_context(files)),
        *((name, getattr(options, name)) for name in ("cluster", "user", "server", "token")),
        ("as", options.impersonate),
        *(("as-group", group) for group in options.impersonate_groups),
        ("insecure-skip-tls-verify", "true" if options.insecure_skip_tls_verify else ""),
    ]
    return [f"--{name}={value}" for name, value in values if value]


def _own_command() -> list[str]:
    """Return the command that starts this installation of edgekube, which may not be on PATH."""
    program = Path(sys.argv[0])
    if program.stem == "edgekube":
        return [str(program.absolute())]
    return [sys.executable, "-m", "edgekube.cli.main"]


def _escape_tokens(text: str) -> str:
    """Keep OpenSSH from expanding tokens such as `%h` in a text."""
    return text.replace("%", "%%")
