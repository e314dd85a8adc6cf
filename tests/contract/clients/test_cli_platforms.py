"""Tests the built-in commands on simulated macOS and Windows, and with each kind of standard input."""

import json
import os
import sys
from importlib.metadata import distribution, packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT
from tests.support.served_api import serving
from tests.support.streaming_node import connected, start_pod

PROGRAM = REPO_ROOT / "tests/support/simulated_platform.py"
EDGEKUBE = Path(sys.executable).with_name("edgekube")
BLOCKED_STDLIB_MODULES = (
    "fcntl",
    "pwd",
    "grp",
    "spwd",
    "termios",
    "tty",
    "pty",
    "resource",
    "syslog",
    "posix",
    "asyncio",
)
"""Standard library modules that the simulated platforms block. asyncio is included because it needs fcntl and
is slow to import.
"""
APP = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web, tier: front}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: "localhost/x:1"}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {a: "1"}
"""


def installed(platform):
    """Return the distributions that `pip install edgekube` installs on a platform."""
    environment = {
        "sys_platform": platform,
        "platform_machine": "arm64",
        "platform_system": platform,
        "extra": "",
    }
    found = set()
    pending = ["edgekube"]
    while pending:
        name = canonicalize_name(pending.pop())
        if name not in found:
            found.add(name)
            needed = [Requirement(text) for text in distribution(name).requires or ()]
            pending += [each.name for each in needed if not each.marker or each.marker.evaluate(environment)]
    return found


def blocked_modules(platform):
    """Return the modules that cannot be imported on a platform, separated by commas."""
    available = installed(platform)
    packages = packages_distributions()
    foreign = [
        name
        for name, owners in packages.items()
        if not available & {canonicalize_name(each) for each in owners}
    ]
    assert {"cryptography", "uvloop", "aiomqtt"} <= set(foreign)
    return ",".join([*BLOCKED_STDLIB_MODULES, *foreign])


async def run_on_platform(cluster, platform, *lines):
    """Run command lines in one process that simulates the platform.

    Returns:
        The exit code, stdout and stderr of each command.
    """
    env = {**os.environ, "KUBECONFIG": str(cluster.config), "PATH": ""}
    command = (sys.executable, PROGRAM, platform, blocked_modules(platform))
    text = await cluster.run(*command, stdin=json.dumps(lines), env=env)
    return json.loads(text)


@pytest.mark.parametrize("platform", ["darwin", "win32"])
async def test_edgekube_cli_client_commands_work_on_simulated_macos_and_windows(
    controlled_cluster, tmp_path, platform
):
    manifest = tmp_path / "app.yaml"
    manifest.write_text(APP)
    results = await run_on_platform(
        controlled_cluster,
        platform,
        ["apply", "-f", str(manifest)],
        ["get", "deploy", "web", "-o", "yaml"],
        ["token", "add"],
        ["token", "list"],
        ["rollout", "list"],
        ["image", "list", "-o", "json"],
        ["help", "node", "reboot"],
        ["help", "node", "upgrade"],
        ["help", "node", "config"],
        ["version"],
        ["delete", "-f", str(manifest), "--wait=false"],
        ["up"],
        ["port-forward", "pod/x", "80"],
    )
    expected = (
        "deployment.apps/web created\nconfigmap/settings created\n",
        "kind: Deployment",
        "edge1::",
        "made by edgekube token add",
        "deployment/default/web",
        '"items": []',
        "Reboot a node",
        "--security",
        "--network-profile",
        "Server Version:",
        'configmap "settings" deleted',
    )
    for (code, out, err), text in zip(results[:-2], expected, strict=True):
        assert (code, err) == (0, ""), (code, out, err)
        assert text in out
    assert "works on Linux only" in results[-2][0]
    assert '"port-forward" requires kubectl' in results[-1][0]


@pytest.mark.parametrize("platform", ["darwin", "win32"])
async def test_logs_and_exec_work_on_simulated_macos_and_windows(schemas, tmp_path, platform):
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as cluster:
        await start_pod(cluster)
        logs, hello, fail = await run_on_platform(
            cluster,
            platform,
            ["logs", "p"],
            ["exec", "p", "--", "hello", "there"],
            ["exec", "p", "--", "fail"],
        )
    assert logs == [0, "one\ntwo\n", ""]
    assert hello == [0, "hello there\n", ""]
    assert fail[0] == 3


@pytest.mark.parametrize("source", ["file", "null", "pipe"])
async def test_exec_reads_stdin_from_a_file_a_pipe_or_dev_null(schemas, tmp_path, source):
    data = os.urandom(300_000).hex()
    (tmp_path / "data").write_text(data)
    redirects = {"file": f"< {tmp_path}/data", "null": "< /dev/null", "pipe": ""}
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as cluster:
        await start_pod(cluster)
        line = f"exec {EDGEKUBE} --kubeconfig {cluster.config} exec -i p -- cat {redirects[source]}"
        output = await cluster.run("/bin/sh", "-c", line, stdin=data, env={**os.environ, "PATH": ""})
    assert output == ("" if source == "null" else data)
