"""A stranger on the LAN: an address, and nothing else."""

import subprocess

import pytest

from tests.support.waiting import eventually
from tests.system.security.lab import assert_broker_refuses, server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

UPLOADS = """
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
"""
IDLE = """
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
def holding(cluster):
    """Run a program on the stranger's machine that holds connections; return how many."""
    started = []

    def start(code):
        line = cluster.lab.command("client1", ["python3", "-c", code, cluster.lab.address("master"), "200"])
        program = subprocess.Popen(line, stdout=subprocess.PIPE, text=True)
        started.append(program)
        return int(program.stdout.readline().split()[1])

    yield start
    for program in started:
        program.kill()
        program.wait(10)
        program.stdout.close()


def test_asks_without_a_name(cluster, hidden):
    master = cluster.lab.address("master")
    for path in (
        "/api/v1/secrets",
        "/api/v1/namespaces/shop/secrets/db",
        "/edgekube/v1/snapshot",
        "/metrics",
        "/debug/pprof",
    ):
        said = cluster.lab.run(
            "client1", ["curl", "-sk", "-m", "10", "-w", "%{http_code}", f"https://{master}:6443{path}"]
        )
        assert said.stdout[-3:] in {"401", "403", "404"}, path
        assert hidden not in said.stdout


def test_speaks_to_the_broker_without_a_certificate(cluster):
    assert_broker_refuses(cluster, [], alert="alert certificate required")


@pytest.mark.attack("LAN host", "holds uploads and connections")
def test_begins_two_hundred_uploads(cluster, holding, works):
    before = server_memory(cluster)
    for _ in range(4):  # However many there are, what they cost together is limited.
        holding(UPLOADS)
        works()
    assert server_memory(cluster) < before + 200


@pytest.mark.attack("LAN host", "holds uploads and connections")
def test_holds_thousands_of_connections(cluster, holding, works):
    assert holding(IDLE) > 100
    works()
    cluster.lab.link("node2", "down")
    cluster.lab.link("node2", "up")
    eventually(lambda: cluster.lab.ready("node2"), "a board comes back beside the stranger's connections")
    works()


def test_knocks_at_the_boards(cluster):
    """The agent serves only the health check of kube-proxy to the LAN."""
    node = cluster.lab.address("node2")

    def get(port, path):
        url = f"http://{node}:{port}{path}"
        return cluster.lab.run("client1", ["curl", "-sv", "-m", "5", "-w", "%{http_code}", url])

    assert get(10256, "/healthz").stdout.endswith("200")
    assert get(10256, "/pods").stdout.endswith("404")
    for port in (10249, 10250, 10255, 8080):
        assert "Connection refused" in get(port, "/pods").stderr, port
