"""Tests attacks by a host on the LAN that has no credentials."""

import subprocess

import pytest

from edgekube.api.edge.backups import CONFIGURATION_PATH, KEY_PATH, SERVER_BACKUP_PATH
from tests.support.waiting import eventually
from tests.system.security.attack_helpers import assert_broker_refuses, server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

UNFINISHED_UPLOADS_SCRIPT = """
import socket, ssl, sys, time
context = ssl._create_unverified_context()
head = b"POST /api/v1/namespaces/default/pods HTTP/1.1\\r\\nHost: x\\r\\nContent-Type: application/json\\r\\nContent-Length: 3000000\\r\\n\\r\\n"
held = []
for _ in range(200):
    try:
        one = context.wrap_socket(socket.create_connection((sys.argv[1], 6443), 5))
        one.sendall(head)
        one.sendall(b" " * 2900000)
        held.append(one)
    except OSError:
        pass
print("ready", len(held), flush=True)
time.sleep(float(sys.argv[2]))
"""  # noqa: E501
IDLE_CONNECTIONS_SCRIPT = """
import resource, socket, sys, time
resource.setrlimit(resource.RLIMIT_NOFILE, (8192, 8192))
held = []
for port in (6443, 8883):
    for _ in range(1100):
        try:
            held.append(socket.create_connection((sys.argv[1], port), 0.5))
        except OSError:
            break
print("ready", len(held), flush=True)
time.sleep(float(sys.argv[2]))
"""


@pytest.fixture
def hold_connections(cluster):
    """Yield a function that runs a script on the attacker's machine to hold connections open.

    The function returns the number of connections that the script opened.
    """
    started = []

    def start(code):
        command = cluster.lab.command(
            "client1", ["python3", "-c", code, cluster.lab.address("server1"), "200"]
        )
        program = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        started.append(program)
        return int(program.stdout.readline().split()[1])

    yield start
    for program in started:
        program.kill()
        program.wait(10)
        program.stdout.close()


def test_anonymous_client_cannot_read_secrets_snapshots_or_metrics(cluster, victim_secret):
    server_address = cluster.lab.address("server1")
    for path in (
        "/api/v1/secrets",
        "/api/v1/namespaces/shop/secrets/db",
        SERVER_BACKUP_PATH,
        KEY_PATH,
        CONFIGURATION_PATH,
        "/apis/edgekube.io/v1/problems",
        "/metrics",
        "/debug/pprof",
    ):
        result = cluster.lab.run(
            "client1",
            ["curl", "-sk", "-m", "10", "-w", "%{http_code}", f"https://{server_address}:6443{path}"],
        )
        assert result.stdout[-3:] in {"401", "403", "404"}, path
        assert victim_secret not in result.stdout


def test_mqtt_broker_rejects_client_without_certificate(cluster):
    assert_broker_refuses(cluster, [], alert="alert certificate required", machine="client1")


@pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")
def test_unfinished_anonymous_uploads_use_bounded_server_memory(
    cluster, hold_connections, assert_cluster_works
):
    before = server_memory(cluster)
    for _ in range(4):  # The total memory is limited, regardless of the number of uploads.
        hold_connections(UNFINISHED_UPLOADS_SCRIPT)
        assert_cluster_works()
    assert server_memory(cluster) < before + 200


@pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")
def test_cluster_keeps_working_while_attacker_holds_idle_connections(
    cluster, hold_connections, assert_cluster_works
):
    assert hold_connections(IDLE_CONNECTIONS_SCRIPT) > 100
    assert_cluster_works()
    cluster.lab.link("node2", "down")
    cluster.lab.link("node2", "up")
    eventually(
        lambda: cluster.lab.ready("node2"), "the node is Ready while the attacker holds its connections"
    )
    assert_cluster_works()


def test_kube_proxy_health_check_is_the_only_agent_endpoint_reachable_from_the_lan(cluster):
    """The agent serves only the health check of kube-proxy to the LAN."""
    node = cluster.lab.address("node2")

    def get(port, path):
        url = f"http://{node}:{port}{path}"
        return cluster.lab.run("client1", ["curl", "-sv", "-m", "5", "-w", "%{http_code}", url])

    assert get(10256, "/healthz").stdout.endswith("200")
    assert get(10256, "/pods").stdout.endswith("404")
    for port in (10249, 10255, 8080):
        assert "Connection refused" in get(port, "/pods").stderr, port


def test_kubelet_port_starts_no_process_for_a_host_outside_the_cluster(cluster):
    url = f"https://{cluster.lab.address('node2')}:10250/metrics"

    def status_from(machine):
        return cluster.lab.run(machine, ["curl", "-sk", "-m", "60", "-w", "%{http_code}", url]).stdout

    def has_process():
        return "kubelet_api.server" in cluster.lab.run("node2", ["ps", "axww"]).stdout

    assert (status_from("client1"), has_process()) == ("000", False)
    assert (status_from("node1"), has_process()) == ("Unauthorized401", True)
