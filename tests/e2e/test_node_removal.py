"""Tests that `kubectl delete node` revokes a stolen node's access immediately and permanently.

A node that should come back must join again.
"""

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.paths import AgentPaths
from edgekube.install.local import sandbox
from edgekube.install.local.up import down, up
from edgekube.lib.filesystem.checked import remove_mirrored
from tests.support.e2e.harness import free_port
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("stolen board", "regains access after its node is removed"),
]


@pytest.fixture(scope="module")
def cluster(crash_cluster):
    return crash_cluster


def agent_paths(cluster):
    return AgentPaths(cluster.options.data_dir / "agent")


def api_status_as_node(cluster):
    """Return the HTTP status of a request for the node's own Node object with its certificate."""
    paths = agent_paths(cluster)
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


def publish_as_node(cluster):
    """Publish a message to the broker with the node's certificate, and return the finished process."""
    paths = agent_paths(cluster)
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


def test_deleted_node_loses_api_and_broker_access_until_it_joins_again(cluster):
    assert api_status_as_node(cluster) == "200"
    # The broker allows one connection per node, so the reconnecting agent can displace this client.
    eventually(lambda: publish_as_node(cluster).returncode == 0, "the broker accepts the node's message")
    eventually(lambda: cluster.api.node_ready("edge1"), "the node is Ready")
    eventually(lambda: broker_connections(cluster), "the agent is connected to the broker")
    watch = start_watch(cluster)
    cluster.kubectl("delete", "node", "edge1")
    watch.communicate(timeout=20)
    assert api_status_as_node(cluster) == "401"
    eventually(lambda: publish_as_node(cluster).returncode != 0, "the broker refuses the node")
    eventually(lambda: broker_connections(cluster) == [], "the agent's connection is closed")
    # The broker's TLS alert may be lost when it resets the connection. The agent then checks with the server
    # instead.
    advice = (f"rm -f {agent_paths(cluster).membership}", "To join again, delete membership.json")
    eventually(
        lambda: any(each in cluster.logs() for each in advice), "the agent's log explains how to join again"
    )
    # The node also still has the token that it joined with.
    token = JoinToken.parse(cluster.paths.node_token.read_text())
    cluster.kubectl("-n", token.key.namespace, "delete", "secret", token.key.name)
    cluster.kill("edgekube.cli.main server")
    eventually(cluster.api.ready, "the server is ready again")
    eventually(
        lambda: (
            "no route" not in (result := publish_as_node(cluster)).stderr and "refused" not in result.stderr
        ),
        "the broker accepts connections again",
    )
    assert publish_as_node(cluster).returncode != 0
    assert api_status_as_node(cluster) == "401"
    assert json.loads(cluster.kubectl("get", "nodes", "-o", "json"))["items"] == []
    assert JoinToken.parse(cluster.paths.node_token.read_text()) != token
    assert token.key.name not in cluster.kubectl("-n", token.key.namespace, "get", "secrets")
    remove_mirrored(agent_paths(cluster).membership)
    cluster.kill("edgekube.cli.main agent")
    eventually(lambda: cluster.api.node_ready("edge1"), "the node has joined again")


def test_edgekube_up_rejoins_local_node_after_its_node_object_is_deleted(cluster):
    up(cluster.options, print)
    cluster.kubectl("delete", "node", "edge1")
    up(cluster.options, print)
    assert cluster.api.node_ready("edge1")
    cluster.kubectl("delete", "node", "edge1")
    down(cluster.options, print)
    up(replace(cluster.options, port=free_port()), print)
    assert "edge1" in cluster.kubectl("get", "nodes", "-o", "name")


def start_watch(cluster):
    """Watch the Node with the node's certificate, as a thief could. Return after the first event."""
    paths = agent_paths(cluster)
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


def broker_connections(cluster):
    """Return the agent's connections to the broker."""
    lines = cluster.inside("ss", "-Htnp", "state", "established", "dport", "=", ":8883").stdout.splitlines()
    try:
        status = Path(f"/proc/{cluster.pid_of('edgekube.cli.main agent')}/status").read_text()
    except OSError:
        return []  # The agent is not running.
    # ss identifies a process by its PID inside the sandbox.
    inner = re.search(r"NSpid:.*\t(\d+)", status)[1]
    return [line for line in lines if f"pid={inner}," in line]
