"""Cancels and crashes every loop of a real agent, and checks that its node works afterward."""

import json
import sys

import pytest

from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

NAMESPACE = "/api/v1/namespaces/default"


def start_web_server(cluster, name, *, node):
    """Create a pod that responds with its name, and a Service for it. Return the container's status."""
    script = "mkdir /www; hostname >/www/index.html; exec httpd -f -p 8080 -h /www"
    metadata = {"name": name, "labels": {"app": name}}
    pod = {"nodeName": node, "containers": [{"name": "web", "image": IMAGE, "command": ["sh", "-c", script]}]}
    service = {"type": "NodePort", "selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
    cluster.api.json("POST", f"{NAMESPACE}/pods", {"metadata": metadata, "spec": pod})
    cluster.api.json("POST", f"{NAMESPACE}/services", {"metadata": metadata, "spec": service})
    return eventually(lambda: ready_container(cluster, name), f"pod {name} is ready")


def ready_container(cluster, name):
    statuses = cluster.api.json("GET", f"{NAMESPACE}/pods/{name}")["status"].get("containerStatuses", ())
    return next((each for each in statuses if each["ready"]), None)


def wait_for_response(cluster, *, client, service):
    command = ("exec", client, "--", "wget", "-qO-", f"http://{service}")
    eventually(
        lambda: cluster.kubectl(*command, check=False).strip() == service, f"{client} reaches {service}"
    )


@pytest.mark.long
@pytest.mark.expected_logs("InjectedCrash", "UnexpectedCancellation", "had to be restarted")
def test_every_loop_of_the_agent_is_reported_and_resumes_after_a_failure(tmp_path):
    module = "tests.support.e2e.breakable_agent"
    program = ("env", f"PYTHONPATH={REPO_ROOT}", sys.executable, "-m", module, str(tmp_path))
    with running_lab(tmp_path, name="loops", nodes=2, programs={"node1": program}) as cluster:
        old = start_web_server(cluster, "old", node="node1")

        (tmp_path / "start").touch()
        eventually((tmp_path / "result.json").exists, "all loops have been broken", seconds=150)
        result = json.loads((tmp_path / "result.json").read_text())
        assert result["errors"] == []
        assert result["leaked"] == []
        assert result["restarted_before"] == []
        assert {"kubelet", "link/transport", "proxy/service-rules", "dns"} <= set(result["before"])
        assert set(result["before"]) <= set(result["after"])

        start_web_server(cluster, "new", node="node1")
        start_web_server(cluster, "remote", node="node2")
        wait_for_response(cluster, client="old", service="new")
        wait_for_response(cluster, client="new", service="remote")
        wait_for_response(cluster, client="remote", service="old")
        assert ready_container(cluster, "old") == old
        assert cluster.api.node_ready("node1")
    # The first task sends aiomqtt's keep-alives. Without it, the broker disconnects and the agent reconnects.
    # The second one is the root of the health checks.
    assert result["unwatched"] == ["Client._misc_loop", "supervise"]
