"""Tests `edgekube up` and `down` without a sandbox, as on a real board.

A lab machine stands in for the board.
"""

import json
import os

import pytest

from edgekube.lab import Lab, LabOptions
from tests.support.e2e.harness import BIN
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(200)]

LIST_LEFTOVERS_SCRIPT = """
nft list tables
ip -oneline link | grep ' ek' || true
ip route | grep 'proto 69' || true
ls /run/netns
grep "$1" /proc/self/mountinfo || true
pgrep -xa 'conmon|httpd' || true
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Start only the client machine of a lab."""
    lab = Lab(LabOptions(directory=tmp_path_factory.mktemp("bare"), name=f"ek-bare-{os.getpid()}", nodes=1))
    try:
        lab.start(lab.clients)
        yield lab
    finally:
        lab.down()


def test_edgekube_up_and_down_work_without_creating_separate_linux_namespaces(lab, tmp_path):
    (machine,) = lab.clients
    flags = (
        "--no-sandbox",
        "--name",
        f"ek-board-{os.getpid()}",
        "--data-dir",
        str(tmp_path / "data"),
        "--run-dir",
        str(tmp_path / "run"),
    )

    def run(*command):
        result = lab.run(machine, list(map(str, command)), timeout=120)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def get(*args):
        kubeconfig = tmp_path / "data" / "server" / "admin.kubeconfig"
        return json.loads(run(BIN / "kubectl", f"--kubeconfig={kubeconfig}", "get", *args, "-o", "json"))

    before = run("sh", "-ec", LIST_LEFTOVERS_SCRIPT, "sh", tmp_path)
    assert "Hello from demo-" in run(BIN / "edgekube", "up", *flags, "--port", "7443", "--demo")
    try:
        # Stopping another cluster, which was never started, must not affect this cluster's pods.
        run(BIN / "edgekube", "down", *flags[:-1], tmp_path / "elsewhere")
        addresses = get("node", "edge1")["status"]["addresses"]
        assert {"type": "InternalIP", "address": lab.address(machine)} in addresses
        pod = get("pods")["items"][0]["metadata"]["uid"]
        inside = ("nsenter", f"--net=/run/netns/ek-{pod}", "curl", "-ksS", "https://10.96.0.1/version")
        assert "edgekube" in run(*inside)
    finally:
        run(BIN / "edgekube", "down", *flags)
    eventually(
        lambda: run("sh", "-ec", LIST_LEFTOVERS_SCRIPT, "sh", tmp_path) == before,
        "all resources are cleaned up",
    )
