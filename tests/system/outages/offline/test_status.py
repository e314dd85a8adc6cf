"""Tests pod readiness and `edgekube status` on a lab with real containers.

The tests print the times that they measure.
"""

import json
import signal
import time
from contextlib import contextmanager

import pytest

from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.outages.offline.observations import processes, seconds_until

pytestmark = pytest.mark.timeout(600)


def manifest(kind, name, *, namespace="default", **spec):
    version = {"Deployment": "apps/v1", "StatefulSet": "apps/v1", "Job": "batch/v1"}.get(kind, "v1")
    return {
        "apiVersion": version,
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }


def template(name, script="exec sleep 9999", *, container=(), **spec):
    containers = [{"name": "main", "image": IMAGE, "command": ["sh", "-c", script], **dict(container)}]
    return {
        "metadata": {"labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": containers, **spec},
    }


def workload(name, *script, kind="Deployment", namespace="default", **options):
    selector = {"matchLabels": {"app": name}}
    return manifest(
        kind, name, namespace=namespace, selector=selector, template=template(name, *script, **options)
    )


def apply(cluster, *items):
    cluster.kubectl(
        "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    )


def ready_replicas(cluster):
    return cluster.kubectl("get", "deployment", "web", "-o", "jsonpath={.status.readyReplicas}", check=False)


def restarts(cluster):
    return cluster.kubectl("get", "pods", "-l", "app=web", "-o", "jsonpath={..restartCount}")


def problems(cluster):
    return json.loads(cluster.edgekube("status", "-o", "json").stdout)["problems"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("status"), name="ek-status", nodes=2) as cluster:
        apply(
            cluster,
            workload("web", "exec httpd -f", nodeSelector={"kubernetes.io/hostname": "node2"}),
            manifest("Service", "web", selector={"app": "web"}, ports=[{"port": 80}]),
        )
        cluster.kubectl("rollout", "status", "deployment/web", timeout=120)
        cluster.wait_for_all_clear()
        yield cluster


@contextmanager
def assert_never_not_ready(cluster):
    """Fail if the Deployment's pod or the Service's endpoints are written during the block."""

    def versions():
        return cluster.kubectl(
            "get", "deployment/web", "endpoints/web", "-o", "jsonpath={..metadata.resourceVersion}"
        )

    before = versions()
    yield
    assert versions() == before


def test_edgekube_status_reports_powered_off_node_until_it_is_back_online(cluster):
    print("\n" + cluster.edgekube("status").stdout)
    cluster.lab.power("node2", "off")
    seconds_until(lambda: ready_replicas(cluster) == "", "0/1 after the power cut", seconds=60)
    eventually(lambda: any(each["affects"] for each in problems(cluster)), "the workload is reported")
    result = cluster.edgekube("status")
    print(result.stdout, cluster.kubectl("get", "deployments,pods"), sep="\n")
    assert result.returncode == 3
    assert "Node node2 is offline" in result.stdout and "Affects: Deployment default/web\n" in result.stdout
    for command in (
        ("rollout", "status", "deployment/web"),
        ("wait", "--for=condition=Ready", "pod", "-l", "app=web"),
    ):
        assert "timed out" in cluster.kubectl(*command, "--timeout=1s", check=False)
    cluster.lab.power("node2", "on")
    seconds_until(lambda: ready_replicas(cluster) == "1", "1/1 after the power is back", seconds=60)
    cluster.wait_for_all_clear()


def test_pod_is_ready_again_without_a_restart_after_its_node_reconnects(cluster):
    before = restarts(cluster)
    cluster.lab.link("node2", "down")
    seconds_until(lambda: ready_replicas(cluster) == "", "0/1 after the cable is pulled", seconds=60)
    cluster.lab.link("node2", "up")
    eventually(lambda: cluster.lab.ready("node2"), "the node is Ready")
    seconds_until(lambda: ready_replicas(cluster) == "1", "1/1 after the node is Ready", seconds=60)
    assert restarts(cluster) == before


@pytest.mark.parametrize(
    ("machine", "program", "number"),
    [
        ("server1", "mosquitto", signal.SIGTERM),
        ("server1", "mosquitto", signal.SIGKILL),
        ("server1", "main server", signal.SIGTERM),
        ("server1", "main server", signal.SIGKILL),
        ("node2", "main agent", signal.SIGTERM),
    ],
)
def test_pods_stay_ready_when_mqtt_broker_or_server_or_agent_restarts(cluster, machine, program, number):
    with assert_never_not_ready(cluster):
        process = processes(cluster.lab, machine, program)[0]
        process.send_signal(number)
        eventually(lambda: not process.is_running(), "the process has exited")
        # Running a command in the pod needs the server, the broker and the agent.
        command = ("exec", "deployment/web", "--request-timeout=5s", "--", "echo", "answered")
        eventually(lambda: cluster.kubectl(*command, check=False) == "answered\n", "all components are back")
        time.sleep(3)
