"""`edgekube up` and `down` on a machine that is no sandbox, as on a board: here a machine of the lab."""

import json
import os

import pytest

from tests.support.e2e.harness import BIN, running_lab
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(200)]

LEFT = """
nft list tables
ip -oneline link | grep ' ek' || true
ip route | grep 'proto 69' || true
ls /run/netns
grep "$1" /proc/self/mountinfo || true
pgrep -xa 'conmon|httpd' || true
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("bare"), name="ek-bare", nodes=1) as cluster:
        yield cluster.lab


def test_pods_reach_the_api_and_down_leaves_nothing(lab, tmp_path):
    (machine,) = lab.clients
    place = (
        "--no-sandbox",
        "--name",
        f"ek-board-{os.getpid()}",
        "--data-dir",
        str(tmp_path / "data"),
        "--run-dir",
        str(tmp_path / "run"),
    )

    def run(*command):
        said = lab.run(machine, list(map(str, command)), timeout=120)
        assert said.returncode == 0, said.stdout + said.stderr
        return said.stdout

    def get(*words):
        kubeconfig = tmp_path / "data" / "server" / "admin.kubeconfig"
        return json.loads(run(BIN / "kubectl", f"--kubeconfig={kubeconfig}", "get", *words, "-o", "json"))

    before = run("sh", "-ec", LEFT, "sh", tmp_path)
    assert "Hello from demo-" in run(BIN / "edgekube", "up", *place, "--port", "7443", "--demo")
    try:
        # Another one, which was never up, is no reason to touch this one's pods.
        run(BIN / "edgekube", "down", *place[:-1], tmp_path / "elsewhere")
        addresses = get("node", "edge1")["status"]["addresses"]
        assert {"type": "InternalIP", "address": lab.address(machine)} in addresses
        pod = get("pods")["items"][0]["metadata"]["uid"]
        inside = ("nsenter", f"--net=/run/netns/ek-{pod}", "curl", "-ksS", "https://10.96.0.1/version")
        assert "edgekube" in run(*inside)
    finally:
        run(BIN / "edgekube", "down", *place)
    eventually(lambda: run("sh", "-ec", LEFT, "sh", tmp_path) == before, "nothing is left")
