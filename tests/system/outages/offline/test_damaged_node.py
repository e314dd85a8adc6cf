"""Tests that a real agent runs its pods and reports the cause when its files, its disk or podman fail."""

import json
import os
import shutil
import subprocess

import pytest

from edgekube.config.paths import AgentPaths
from edgekube.install.local.up import down, start_supervisor, up
from edgekube.lib.filesystem.checked import COPIES, copy_of
from tests.support.e2e.harness import BIN, running_cluster
from tests.support.e2e.manifests import WEB
from tests.support.file_damage import empty, flip_bit
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)

AGENT = "edgekube.cli.main agent"


@pytest.fixture(scope="module")
def podman_switch(tmp_path_factory):
    """Yield the path of a file. While it exists, podman fails to start."""
    folder = tmp_path_factory.mktemp("bin")
    program = folder / "podman"
    program.write_text(f'#!/bin/sh\n[ -e {folder}/off ] && exit 1\nexec {shutil.which("podman")} "$@"\n')
    program.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        yield folder / "off"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, podman_switch):
    with running_cluster(tmp_path_factory.mktemp("node"), name="ek-damaged", offline=True) as running:
        running.kubectl("apply", "-f", "-", stdin=WEB)
        running.kubectl("rollout", "status", "deployment/web", timeout=120)
        yield running


@pytest.fixture
def paths(cluster):
    return AgentPaths(cluster.options.data_dir / "agent")


def wait_for_web_servers(cluster):
    """Wait until the pods' processes run. This needs no connection between the agent and the server."""
    eventually(lambda: cluster.inside("pgrep", "-x", "httpd").returncode == 0, "the pods run", 90)


def wait_until_connected(cluster):
    command = ("exec", "deployment/web", "-c", "web", "--", "echo", "hello")
    eventually(lambda: cluster.kubectl(*command, check=False) == "hello\n", "kubectl exec works", 45)


def node_conditions(cluster):
    return json.dumps(cluster.json("get", "node", "edge1")["status"]["conditions"])


def test_node_restores_all_of_its_mirrored_files_from_their_copies(cluster, paths):
    down(cluster.options, print)
    folders = (
        paths.root,
        paths.key.parent,
        paths.network,
        paths.desired_state,
        paths.desired_state / "secrets",
    )
    files = [folder / copy.name for folder in folders for copy in (folder / COPIES).iterdir()]
    key = paths.key.read_bytes()
    for file in files:
        flip_bit(file)
    up(cluster.options, print)
    wait_until_connected(cluster)
    assert paths.key.read_bytes() == key


def test_node_requests_its_lost_cas_and_broker_certificate_again(cluster, paths):
    cluster.kubectl("delete", "csr", "--all")
    down(cluster.options, print)
    for file in (paths.api_authority, paths.broker_authority, paths.broker_certificate):
        empty(file)
        empty(copy_of(file))
    up(cluster.options, print)
    wait_until_connected(cluster)


def test_node_without_a_key_runs_its_pods_and_names_a_command_that_works(cluster, paths):
    down(cluster.options, print)
    empty(paths.key)
    empty(copy_of(paths.key))
    start_supervisor(cluster.options)
    wait_for_web_servers(cluster)

    def approval_command():
        status = cluster.edgekube("status", f"--data-dir={cluster.options.data_dir}", "-o", "json")
        problems = json.loads(status.stdout)["problems"]
        return next((each["command"] for each in problems if each["reason"] == "CredentialsLost"), "")

    command = eventually(approval_command, "status names a command", 90)
    subprocess.run(command.replace("sudo ", f"{BIN}/", 1), shell=True, env=cluster.env, check=True)
    wait_until_connected(cluster)
    eventually(lambda: not approval_command(), "the problem has ended")


def test_agent_reports_that_podman_does_not_start(cluster, podman_switch):
    podman_switch.touch()
    cluster.kill(AGENT)
    eventually(lambda: "container runtime is down" in node_conditions(cluster), "the node reports it", 60)
    podman_switch.unlink()
    wait_until_connected(cluster)


def test_agent_connects_when_its_disk_is_read_only(cluster, paths):
    root = str(paths.root)
    assert (
        cluster.inside(
            "sh", "-c", f"mount --rbind {root} {root} && mount -o remount,ro,bind {root}"
        ).returncode
        == 0
    )
    cluster.kill(AGENT)
    cluster.kubectl("label", "node", "edge1", "changed=yes")
    eventually(lambda: "cannot save the desired state" in cluster.logs(), "the agent reports it", 30)
    wait_until_connected(cluster)
