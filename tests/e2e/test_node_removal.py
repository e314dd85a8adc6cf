"""`kubectl delete node` of a stolen board: it is out at once and for good; who may come back joins anew."""

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from edgekube.config.paths import AgentPaths
from edgekube.machine import sandbox
from edgekube.machine.up import down, up
from edgekube.security.join_tokens import JoinToken
from tests.support.e2e.harness import free_port, running_cluster
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("stolen board", "comes back after its removal"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("removed"), name="ek-removed") as made:
        yield made


def board(cluster):
    return AgentPaths(cluster.options.data_dir / "agent")


def at_the_api(cluster):
    """Return the HTTP code that the board's certificate gets for its own Node."""
    paths = board(cluster)
    return cluster.inside(
        "curl",
        "-s",
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}",
        "--cacert",
        str(paths.api_authority),
        "--cert",
        str(paths.api_certificate),
        "--key",
        str(paths.key),
        "https://127.0.0.1:6443/api/v1/nodes/edge1",
    ).stdout


def at_the_broker(cluster):
    """Tell whether the broker takes something of the board."""
    paths = board(cluster)
    return cluster.inside(
        "mosquitto_pub",
        "-h",
        "127.0.0.1",
        "-p",
        "8883",
        "-V",
        "5",
        "-q",
        "1",
        "--cafile",
        str(paths.broker_authority),
        "--cert",
        str(paths.broker_certificate),
        "--key",
        str(paths.key),
        "-t",
        f"ek/{cluster.options.name}/n/edge1/x",
        "-m",
        "x",
    )


def test_a_removed_board_is_out_until_it_joins_anew(cluster):
    assert at_the_api(cluster) == "200"
    assert at_the_broker(cluster).returncode == 0
    eventually(lambda: cluster.api.node_ready("edge1"), "the node is Ready")
    eventually(lambda: established(cluster), "it has a session")
    watch = watching(cluster)
    cluster.kubectl("delete", "node", "edge1")
    watch.communicate(timeout=20)
    assert at_the_api(cluster) == "401"
    eventually(lambda: at_the_broker(cluster).returncode != 0, "the broker refuses it")
    eventually(lambda: established(cluster) == [], "its session has ended")
    # The broker's alert may be lost in its reset; the board then asks its server.
    advice = (f"rm {board(cluster).membership}", "To join anew, delete membership.json")
    eventually(lambda: any(each in cluster.logs() for each in advice), "its log says what to do")
    # The board has the token it joined with, too.
    token = JoinToken.parse(cluster.paths.node_token.read_text())
    cluster.kubectl("-n", token.key.namespace, "delete", "secret", token.key.name)
    cluster.kill("edgekube.cli.main server")
    eventually(cluster.api.ready, "the master is back")
    eventually(
        lambda: "no route" not in (said := at_the_broker(cluster)).stderr and "refused" not in said.stderr,
        "so is the broker",
    )
    assert at_the_broker(cluster).returncode != 0
    assert at_the_api(cluster) == "401"
    assert json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"] == []
    assert JoinToken.parse(cluster.paths.node_token.read_text()) != token
    assert token.key.name not in cluster.kubectl("-n", token.key.namespace, "get", "secrets")
    board(cluster).membership.unlink()
    cluster.kill("edgekube.cli.main agent")
    eventually(lambda: cluster.api.node_ready("edge1"), "it joined anew")


def test_up_lets_the_node_of_its_own_machine_join_again(cluster):
    up(cluster.options, print)
    cluster.kubectl("delete", "node", "edge1")
    up(cluster.options, print)
    assert cluster.api.node_ready("edge1")
    cluster.kubectl("delete", "node", "edge1")
    down(cluster.options, print)
    up(replace(cluster.options, port=free_port()), print)
    assert "edge1" in cluster.kubectl("get", "nodes", "-o", "name")


def watching(cluster):
    """Watch the pods of the board with its certificate, as a thief would; return when something came."""
    paths = board(cluster)
    command = (
        "curl",
        "-sN",
        "--cacert",
        str(paths.api_authority),
        "--cert",
        str(paths.api_certificate),
        "--key",
        str(paths.key),
        "https://127.0.0.1:6443/api/v1/nodes?watch=true&fieldSelector=metadata.name=edge1",
    )
    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    watch = subprocess.Popen(sandbox.enter(handle, command), stdout=subprocess.PIPE)
    assert b"edge1" in watch.stdout.readline()
    return watch


def established(cluster):
    """Return the connections to the broker, except the master's own."""
    lines = cluster.inside("ss", "-Htnp", "state", "established", "dport", "=", ":8883").stdout.splitlines()
    try:
        status = Path(f"/proc/{cluster.pid_of('edgekube.cli.main agent')}/status").read_text()
    except OSError:
        return []  # No agent runs.
    # ss names a process by its pid in the sandbox.
    inner = re.search(r"NSpid:.*\t(\d+)", status)[1]
    return [line for line in lines if f"pid={inner}," in line]
