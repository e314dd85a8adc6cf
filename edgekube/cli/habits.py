"""Name the edgekube command for a command that users know from kubectl, k3s or Docker."""

import re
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
EQUIVALENTS = {
    # Commands of k3s, including its container tools.
    "certificate": "edgekube admin certificate {}",
    "check-config|doctor|check|health|node check": "sudo edgekube status --local {}",
    "crictl|ctr|ps": "edgekube get pods --all-namespaces",
    "crictl exec": "edgekube exec POD -- COMMAND",
    "crictl logs": "edgekube logs POD",
    "crictl images|ctr image|ctr images": "edgekube image list --node NODE",
    "crictl rmi|ctr image rm|ctr images rm|rmi": "edgekube image remove {}",
    "ctr image import|ctr images import|image import|image load|push": "edgekube image push {}",
    "etcd-snapshot|snapshot": "edgekube backup {}",
    "etcd-snapshot save|snapshot save|backup save": "edgekube backup add server",
    "etcd-snapshot prune|snapshot prune|backup prune": "edgekube backup remove NAME",
    "killall|stop": "sudo edgekube down {}",
    "secrets-encrypt": "edgekube admin secrets-encrypt {}",
    "secrets-encrypt enable|secrets-encrypt disable": "edgekube admin secrets-encrypt status {}",
    "secrets-encrypt prepare|secrets-encrypt rotate|secrets-encrypt reencrypt": (
        "edgekube admin secrets-encrypt rotate-keys"
    ),
    "token generate": "edgekube token add {}",
    "token rotate": "edgekube token add {} && edgekube token remove OLD_ID",
    # Commands of kubectl whose first word has another meaning in edgekube.
    **{
        f"{command} {word}": f"edgekube kubectl {command} {word} {{}}"
        for command, words in {
            "certificate": "approve deny",
            "config": (
                "current-context delete-cluster delete-context delete-user get-clusters get-contexts "
                "get-users rename-context set-cluster set-context set-credentials use use-context view"
            ),
            "rollout": "history pause restart resume status undo",
        }.items()
        for word in words.split()
    },
    # Replacements for a kubectl that is not installed.
    "kubectl describe": "edgekube get {} --output yaml",
    "kubectl events": "edgekube get events {}",
    "kubectl top node|kubectl top nodes|node top": "edgekube node list {}",
    # Words from other tools, and subcommands without their command.
    **{f"node {word}": f"edgekube {word} {{}}" for word in ("cordon", "drain", "uncordon")},
    **{f"node {word}": f"edgekube {word} node {{}}" for word in ("describe", "label", "taint")},
    **{word: f"edgekube node {word} {{}}" for word in ("approve", "prepare", "reboot", "ssh")},
    **{word: f"edgekube admin {word} {{}}" for word in ("bundle", "etcd", "store")},
    "init|start": "sudo edgekube up {}",
    "join|node add|node join": "sudo edgekube install agent {}",
    "kubeconfig": "edgekube user kubeconfig {}",
    "reset": "sudo edgekube uninstall {}",
    "restart": "edgekube rollout restart {}",
    "restore|volume restore": "edgekube backup restore {}",
    "rollback": "edgekube rollout undo {}",
    "update": "sudo edgekube upgrade {}",
}
"""The command line for each habit. `|` separates habits, and `{}` stands for the remaining arguments."""


def advice(words: Sequence[str]) -> str:
    """Return a line for an error message that names the equivalent of a command line, or ""."""
    templates = {habit: line for habits, line in EQUIVALENTS.items() for habit in habits.split("|")}
    typed: list[str] = []
    line = ""
    while True:
        word, words = split_command_name(words)
        if not word:
            return line
        typed.append(word)
        if template := templates.get(" ".join(typed)):
            arguments = f" {shlex.join(words)}" if words else ""
            line = f"\nUse this command instead: {template.replace(' {}', arguments)}"


def with_kubectl_name(words: Sequence[str]) -> Sequence[str]:
    """Rewrite a name that `status` prints, as in `logs Deployment shop/web`, because kubectl rejects it."""
    if words and words[0] in {"delete", "describe", "edit", "exec", "get", "logs", "scale"}:
        for end in (2, 3):
            if found := re.fullmatch(r"(\w[\w.]*)[ /]([\w-]+)/([\w.-]+)", " ".join(words[1:end])):
                kind, namespace, name = found.groups()
                return [words[0], f"{kind.lower()}/{name}", f"--namespace={namespace}", *words[end:]]
    return words
