"""Get credentials from a kubeconfig exec plugin (client.authentication.k8s.io ExecCredential)."""

import base64
import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edgekube.client.errors import KubeconfigError

TIMEOUT_SECONDS = 60.0
"""The timeout for the plugin. Some plugins open a browser and wait for the user."""
DEFAULT_VERSION = "client.authentication.k8s.io/v1"


def run_plugin(plugin: Mapping[str, Any], cluster: Mapping[str, Any], *, folder: Path) -> dict[str, Any]:
    """Run an exec plugin and return the credentials that it prints.

    Args:
        plugin: The `exec` section of the kubeconfig's user.
        cluster: The kubeconfig's cluster, which is passed to the plugin if it sets `provideClusterInfo`.
        folder: The directory of the kubeconfig, against which a relative command path is resolved.

    Returns:
        The keys `token`, `client-certificate-data` and `client-key-data`, each only if the plugin provides
        it.

    Raises:
        KubeconfigError: The plugin failed or printed no ExecCredential.
    """
    version = plugin.get("apiVersion") or DEFAULT_VERSION
    spec: dict[str, Any] = {"interactive": False}
    if plugin.get("provideClusterInfo"):
        spec["cluster"] = {name: value for name, value in cluster.items() if not name.startswith("__")}
    info = json.dumps({"apiVersion": version, "kind": "ExecCredential", "spec": spec}, default=str)
    command = str(plugin.get("command", ""))
    if "/" in command or os.sep in command:
        command = str(folder / command)
    plugin_env = {entry["name"]: entry["value"] for entry in plugin.get("env") or ()}
    try:
        # The command comes from the user's own kubeconfig, so it is trusted.
        result = subprocess.run(  # noqa: S603
            [command, *(plugin.get("args") or ())],
            env={**os.environ, **plugin_env, "KUBERNETES_EXEC_INFO": info},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            timeout=TIMEOUT_SECONDS,
            check=True,
        )
        status = json.loads(result.stdout)["status"]
    except (OSError, subprocess.SubprocessError) as error:
        hint = plugin.get("installHint") or ""
        raise KubeconfigError(
            f"cannot get credentials from the kubeconfig's exec plugin {command!r}: {error} {hint}".strip()
        ) from error
    except (ValueError, KeyError, TypeError) as error:
        raise KubeconfigError(f"exec plugin {command!r} printed no ExecCredential") from error
    return _credentials(status)


def _credentials(status: Mapping[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if status.get("token"):
        found["token"] = status["token"]
    for field, name in (("clientCertificateData", "client-certificate"), ("clientKeyData", "client-key")):
        if text := status.get(field):
            found[f"{name}-data"] = base64.b64encode(text.encode()).decode()
    return found
