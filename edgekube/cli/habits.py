"""Name the edgekube command for a command that users know from kubectl, k3s or Docker."""

import shlex
from collections.abc import Sequence

from edgekube.cli.parsing import split_command_name

KUBECTL_COMMANDS = (
    "alpha",
    "annotate",
    "api-resources",
    "api-versions",
    "apply",
    "attach",
    "auth",
    "autoscale",
    "cluster-info",
    "cordon",
    "cp",
    "create",
    "debug",
    "delete",
    "describe",
    "diff",
    "drain",
    "edit",
    "events",
    "exec",
    "explain",
    "expose",
    "get",
    "kuberc",
    "kustomize",
    "label",
    "logs",
    "options",
    "patch",
    "plugin",
    "port-forward",
    "proxy",
    "replace",
    "run",
    "scale",
    "set",
    "taint",
    "top",
    "uncordon",
    "version",
    "wait",
)
"""The commands of kubectl that also work without the word `kubectl` in front."""
EQUIVALENTS: dict[str, str] = {}
"""The command line for each habit. `{}` stands for the user's remaining arguments."""


def advice(words: Sequence[str]) -> str:
    """Return a line for an error message that names the equivalent of a command line, or ""."""
    typed: list[str] = []
    line = ""
    while True:
        word, words = split_command_name(words)
        if not word:
            return line
        typed.append(word)
        if template := EQUIVALENTS.get(" ".join(typed)):
            line = f"\nUse this command instead: {template.format(shlex.join(words)).rstrip()}"
