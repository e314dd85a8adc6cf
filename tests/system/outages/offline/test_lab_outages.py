"""Tests offline detection, fencing and booting without a network, on a lab with real containers.

The tests print the times that they measure.
"""

import json
import time

import pytest

from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.simulated_cluster import template
from tests.support.waiting import eventually
from tests.system.outages.offline.observations import processes, seconds_until

pytestmark = pytest.mark.timeout(900)
PINNED = {"nodeSelector": {"kubernetes.io/hostname": "node1"}, "automountServiceAccountToken": True}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("edge"), name="ek-edge", nodes=2) as cluster:
        yield cluster


def apply(cluster, version, kind, name, **spec):
    cluster.kubectl(
        "apply",
        "-f",
        "-",
        stdin=json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}),
    )


def pod(name, script, probe=(), **options):
    containers = [{"name": "main", "image": IMAGE, "command": ["sh", "-c", script], **dict(probe)}]
    return template(name, containers=containers, terminationGracePeriodSeconds=1, **options)


def deploy(cluster, kind, name, *arguments, **options):
    apply(
        cluster,
        "apps/v1",
        kind,
        name,
        selector={"matchLabels": {"app": name}},
        template=pod(name, *arguments, **options),
    )
    cluster.kubectl("rollout", "status", f"{kind}/{name}", timeout=120)


def test_disconnected_node_becomes_not_ready_within_15_seconds_despite_undelivered_mqtt_messages(cluster):
    lab = cluster.lab
    lab.link("node2", "down")
    started_at = time.monotonic()
    time.sleep(5)
    lab.api().json(
        "POST",
        "/api/v1/namespaces/default/services",
        {"metadata": {"name": "news"}, "spec": {"ports": [{"port": 1}]}},
    )
    eventually(lambda: not lab.ready("node2"), "the node is NotReady")
    print(f"\ndisconnected node NotReady: {(took := time.monotonic() - started_at):.1f} s")
    lab.link("node2", "up")
    lab.wait_ready(lab.names)
    assert took <= 15


def test_outage_of_node_on_metered_network_is_detected_within_two_minutes_without_tcp_keepalive(cluster):
    lab = cluster.lab
    cluster.kubectl(
        "annotate", "node", "node2", "edgekube.io/connection=metered", "edgekube.io/data-budget=50M"
    )

    def has_no_keepalive(node):
        time.sleep(2)
        sockets = lab.run("server1", ["ss", "-tonH", "sport", "8883", "dst", lab.address(node)]).stdout
        return sockets and "timer" not in sockets

    # The hub's hellos (every 60 s) and the node's pings (every 74 s) leave a gap of 46 s only once in their
    # cycle of 317 s.
    seconds_until(
        lambda: has_no_keepalive("node2"), "keepalive probes to the metered node have stopped", seconds=450
    )
    assert not has_no_keepalive("node1")
    print(table := cluster.edgekube("node", "list", "-o", "wide").stdout)
    lab.link("node2", "down")
    took = seconds_until(lambda: not lab.ready("node2"), "disconnected metered node NotReady")
    lab.link("node2", "up")
    cluster.kubectl("annotate", "node", "node2", "edgekube.io/connection-")
    seconds_until(lambda: lab.ready("node2"), "Ready again")
    assert 30 < took <= 120
    assert "MB/50MB" in table


def test_pod_on_offline_node_is_stopped_by_its_fencing_deadline_even_if_the_agent_hangs(cluster):
    lab = cluster.lab
    deploy(cluster, "StatefulSet", "db", "exec sleep 77777", cut_off="stop", seconds=30)
    original_node = cluster.json("get", "pod", "db-0")["spec"]["nodeName"]
    (other,) = set(lab.names) - {original_node}
    (agent,) = processes(lab, original_node, "main agent")
    (program,) = processes(lab, original_node, "sleep 77777")
    (guard,) = processes(lab, original_node, "fence_guard")
    agent.suspend()
    lab.link(original_node, "down")
    took = seconds_until(
        lambda: not program.is_running(), f"killed by the guard ({guard.memory_info().rss >> 20} MiB)"
    )
    seconds_until(lambda: time.sleep(2) or processes(lab, other, "sleep 77777"), "then replaced")
    agent.resume()
    lab.link(original_node, "up")
    lab.wait_ready(lab.names)
    assert took < 30
    assert not processes(lab, original_node, "sleep 77777")


def test_node_boots_and_runs_pods_services_and_cron_jobs_without_server_or_network(cluster):
    lab = cluster.lab
    probe = {
        "readinessProbe": {
            "exec": {"command": ["test", "-e", "/tmp/index.html"]},
            "periodSeconds": 2,
            "timeoutSeconds": 10,
        }
    }
    apply(cluster, "v1", "Service", "hay", selector={"app": "hay"}, ports=[{"port": 80}])
    serve = "sleep 5; echo hay > /tmp/index.html; exec httpd -f -h /tmp"
    deploy(cluster, "StatefulSet", "hay", serve, probe, priorityClassName="system-cluster-critical", **PINNED)
    deploy(cluster, "StatefulSet", "cow", "wget -qO- hay; exec sleep 9999", **PINNED)
    job = {"spec": {"template": pod("feed", "wget -qO- hay", restartPolicy="Never", **PINNED)}}
    apply(cluster, "batch/v1", "CronJob", "feed", schedule="* * * * *", jobTemplate=job)
    eventually(
        (lab.options.directory / "node1/agent/cron-jobs.json").exists, "the node has stored the CronJob"
    )
    for machine in ("server1", "node1"):
        lab.cut_power(machine)
    lab.start_node("node1", plugged=False)

    def run_on_node(*args):
        time.sleep(2)
        completed = lab.run(
            "node1", [str(BIN / "edgekube"), "--kubeconfig=/run/edgekube-node/kubeconfig", *args]
        )
        return completed.stdout + completed.stderr

    def finished_runs():
        rows = map(str.split, run_on_node("get", "pods").splitlines())
        return [row[0] for row in rows if row[2:3] == ["Completed"] and row[0].endswith("-0")]

    seconds_until(finished_runs, "a CronJob has run")
    print(
        run_on_node("get", "pods"),
        f"local API: {processes(lab, 'node1', 'local_api')[0].memory_info().rss >> 20} MiB",
    )
    assert [run_on_node("logs", name) for name in ("cow-0", finished_runs()[0])] == ["hay\n"] * 2
    run_on_node("exec", "hay-0", "--", "rm", "/tmp/index.html")
    eventually(
        lambda: "refused" in run_on_node("exec", "cow-0", "--", "wget", "-qO-", "hay"),
        "the failing probe removes the pod from the Service",
    )
    run_on_node("exec", "hay-0", "--", "touch", "/tmp/index.html")
    before = processes(lab, "node1", "sleep 9999")
    lab.start_server()
    lab.plug("node1")
    seconds_until(
        lambda: time.sleep(3) or "OfflineRun" in cluster.kubectl("get", "events", check=False),
        "its events have arrived",
    )
    assert processes(lab, "node1", "sleep 9999") == before
