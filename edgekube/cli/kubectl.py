"""What edgekube leaves to kubectl: the same command line, with the same kubeconfig."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence

from edgekube.cli.parsing import UsageError
from edgekube.cli.session import kubeconfig_files
from edgekube.client.discovery import suggestion

VERBS = (
    "annotate", "api-resources", "api-versions", "auth", "autoscale", "certificate", "cluster-info", "config",
    "cp", "create", "debug", "diff", "edit", "events", "explain", "expose", "kuberc", "kustomize", "label",
    "options", "patch", "plugin", "port-forward", "proxy", "replace", "run", "set", "taint", "wait",
)  # fmt: skip
SHARED = frozenset({
    "get", "describe", "apply", "delete", "scale", "rollout", "logs", "exec", "attach", "top", "version",
    "cordon", "uncordon", "drain",
})  # fmt: skip
"""Verbs that both have: kubectl takes over where an option is unknown here."""
INSTALL = "https://kubernetes.io/docs/tasks/tools/"


def find() -> str:
    """Return kubectl's path, "" if it is not installed."""
    return shutil.which("kubectl") or ""


def run_unknown(name: str, words: Sequence[str], own: Sequence[str]) -> int:
    """Run a verb that is not edgekube's by kubectl, if it is kubectl's; raises UsageError."""
    if name not in VERBS:
        near = suggestion(name, [*own, *VERBS])
        raise UsageError(f"unknown command \"{name}\"{near}\nSee 'edgekube --help' for usage.")
    if not find():
        files = os.pathsep.join(map(str, kubeconfig_files("", os.environ)))
        line = f"KUBECONFIG={shlex.quote(files)} kubectl {shlex.join(words)}"
        raise UsageError(
            f'"{name}" is a command of kubectl, which is not on PATH. Install it ({INSTALL}), then run:\n  {line}'
        )
    return run(words)


def run(words: Sequence[str]) -> int:
    """Run kubectl with the whole command line; on Unix it takes this process's place."""
    files = kubeconfig_files("", os.environ)
    env = {**os.environ, "KUBECONFIG": os.pathsep.join(map(str, files))}
    command = [find(), *words]
    if sys.platform == "win32":
        return subprocess.run(command, env=env, check=False).returncode  # noqa: S603 - the user's own words
    sys.stdout.flush()
    return os.execve(command[0], command, env)  # noqa: S606 - the user's own words
