"""Two dual-stack sites while routers, boards and the server fail (`make system-test SUITE=network`). The tests are one story; figures are printed."""

import contextlib
import hashlib
import io
import json
import re
import subprocess
import sys
import tarfile
import time
import urllib.request
from random import Random

import pytest

from tests.support.e2e.traffic_sources import Place
from tests.support.e2e.two_sites import ALL, two_sites
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

REGISTRY = "10.50.0.250:5000"
LAYER_BYTES = 8_000_000
HOME = {"node1", "node3"}


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    (folder / "registries.conf").write_text(f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CONTAINERS_REGISTRIES_CONF", str(folder / "registries.conf"))
        with two_sites(folder, families="IPv4,IPv6") as made:
            yield made


@contextlib.contextmanager
def timed(what):
    began = time.monotonic()
    yield
    print(f"\n  {what}: {time.monotonic() - began:.1f} s")


@contextlib.contextmanager
def forwarding_rule(world, router, rule):
    table = f"table inet fault {{ chain f {{ type filter hook forward priority -1; {rule}; }}; }}"
    assert world.lab.run(router, ["nft", table]).returncode == 0
    try:
        yield
    finally:
        world.lab.run(router, ["nft", "delete table inet fault"])


def counted_bytes(world, router):
    return int(re.search(r"bytes (\d+)", world.lab.run(router, ["nft", "list table inet fault"]).stdout)[1])


def test_the_first_connection_opens_the_tunnel_and_is_not_lost(world):
    world.wait_for("node1", "near", HOME)
    assert not any(map(world.has_tunnel, ALL))
    door = f"http://192.168.1.10:{world.services['web']['ports'][0]['nodePort']}/"
    with timed("three connections to a node port, tunnel closed"):
        assert set(Place(world.lab, "client2").ask("knock", 20, door, door, door)) == ALL
    assert not world.has_tunnel("node3")
    assert world.answers("node1", "web", family=1) == ALL


def test_large_transfers_pass_and_so_do_logs_and_port_forward(world):
    name = world.pod_names["node2"]
    world.cluster.kubectl(
        "exec", name, "--", "sh", "-c", "head -c 20000000 /dev/zero > /www/big; echo made > /proc/1/fd/1"
    )
    fetch = f"wget -qO- http://{world.pods['node2'].address}:8080/big | wc -c"
    with timed("20 MB from the other site"):
        assert (
            int(world.cluster.kubectl("exec", world.pod_names["node1"], "--", "sh", "-c", fetch))
            == 20_000_000
        )
    assert "made" in world.cluster.kubectl("logs", name)
    with world.cluster.popen("port-forward", name, ":8080", stdout=subprocess.PIPE) as forward:
        try:
            port = int(re.search(rb":(\d+) ->", forward.stdout.readline())[1])
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=20) as answer:
                assert answer.read() == b"node2\n"
        finally:
            forward.kill()


def test_a_budget_is_charged_for_the_tunnel_and_not_for_the_lan(world):
    kubectl = world.cluster.kubectl
    names = world.pod_names
    for node in ("node3", "node2"):
        kubectl("exec", names[node], "--", "sh", "-c", "head -c 30000000 /dev/zero > /www/big")
        kubectl(
            "exec", names["node1"], "--", "wget", "-qO", "/dev/null", f"{world.pods[node].address}:8080/big"
        )
    kubectl("annotate", "nodes", "node2", "node3", "edgekube.io/data-budget=30M")
    for node, is_over in (("node2", True), ("node3", False)):
        kubectl("wait", f"node/{node}", f"--for=condition=OverBudget={is_over}", "--timeout=90s", timeout=100)
    print(world.cluster.edgekube("top", "boards").stdout)
    kubectl("annotate", "nodes", "node2", "node3", "edgekube.io/data-budget-")
    kubectl("wait", "node/node2", "--for=condition=OverBudget=False", "--timeout=90s", timeout=100)


def publish_image(folder):
    """Write an image of one layer as the files of a registry."""
    root = folder / "v2" / "big"
    packed = io.BytesIO()
    entry = tarfile.TarInfo("data")
    entry.size = LAYER_BYTES
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(entry, io.BytesIO(Random(1).randbytes(LAYER_BYTES)))
    for part in ("blobs", "manifests"):
        (root / part).mkdir(parents=True)

    def blob(kind, data):
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        (root / "blobs" / digest).write_bytes(data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

    layer = blob("layer.v1.tar", packed.getvalue())
    config = {"os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    manifest = {
        "schemaVersion": 2,
        "config": blob("config.v1+json", json.dumps(config).encode()),
        "layers": [layer],
    }
    (root / "manifests" / "1").write_text(json.dumps(manifest))


SERVE = """
import http.server as h, os, sys
os.chdir(sys.argv[1])
h.SimpleHTTPRequestHandler.extensions_map[""] = "application/vnd.oci.image.manifest.v1+json"
server = h.socketserver.ThreadingTCPServer(("", 5000), h.SimpleHTTPRequestHandler)
if not os.fork():
    for number in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), number)
    server.serve_forever()
"""


def test_one_board_of_a_site_pulls_for_both(world, tmp_path):
    publish_image(tmp_path)
    assert world.lab.run("client1", [sys.executable, "-c", SERVE, str(tmp_path)]).returncode == 0
    spec = {"restartPolicy": "Never", "containers": [{"name": "big", "image": f"{REGISTRY}/big:1"}]}

    def pulled():
        return {
            each["involvedObject"]["name"] for each in world.items("events") if each["reason"] == "Pulled"
        }

    with forwarding_rule(world, "nat1", "tcp sport 5000 counter"):
        for node in HOME:
            pod = {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": node},
                "spec": spec | {"nodeName": node},
            }
            world.cluster.api.json("POST", "/api/v1/namespaces/default/pods", pod)
        eventually(lambda: pulled() >= HOME or time.sleep(1), "both have the image", 120)
        counted = counted_bytes(world, "nat1")
    world.cluster.kubectl("delete", "pods", *HOME)
    print(f"\n  two boards pulled {LAYER_BYTES} bytes each; {counted} passed their router")
    assert LAYER_BYTES < counted < 1.2 * LAYER_BYTES


def test_an_endpoint_behind_a_firewall_gets_no_connections(world):
    url = f"http://{world.services['web']['clusterIP']}/"
    with forwarding_rule(world, "nat2", "meta l4proto udp drop"):
        with timed("a connection that was sent there is answered at home"):
            assert set(world.pods["node1"].ask("knock", 80, url, url, url, timeout=100)) == HOME
        assert world.answers("node1", "web") == HOME
        eventually(lambda: "default/web on node node2" in world.warnings("node1"), "an event says so")
        print(world.warnings("node1"))
    with timed("back after the firewall is gone"):
        world.wait_for("node1", "web", ALL)


@pytest.mark.parametrize("machine", ["nat2", "node2"])
def test_power_cuts(world, machine):
    world.lab.power(machine, "off")
    world.lab.power(machine, "on")
    with timed(f"back after a power cut of {machine}"):
        world.wait_for("node1", "web", ALL, 180)


def test_without_the_server_each_site_serves_itself(world):
    world.lab.power("master", "off")
    with timed("only endpoints at home"):
        world.wait_for("node1", "web", HOME)
    world.lab.power("node3", "off")
    with timed("a dead neighbour is avoided, too"):
        world.wait_for("node1", "web", {"node1"}, 180)
    world.lab.power("node3", "on")
    with timed("it has booted and is heard again"):
        world.wait_for("node1", "web", HOME)
    world.lab.power("master", "on")
    with timed("back with the server"):
        world.wait_for("node1", "web", ALL, 180)


def test_an_unused_tunnel_closes(world):
    began = time.monotonic()
    with forwarding_rule(world, "nat2", "meta l4proto udp counter"):
        eventually(lambda: time.sleep(5) or not any(map(world.has_tunnel, ALL)), "all are closed", 400)
        counted = counted_bytes(world, "nat2")
    seconds = time.monotonic() - began
    print(f"\n  closed after {seconds:.0f} s; until then {counted / seconds:.1f} B/s with headers")


def test_a_removed_board_is_shut_out(world):
    url = f"http://{world.pods['node1'].address}:8080/"
    thief = Place(world.lab, "node2")
    assert thief.ask("knock", 20, url) == ["node1"]
    world.cluster.kubectl("delete", "node", "node2")
    eventually(lambda: not world.has_tunnel("node1"), "its partner closes the tunnel")
    assert thief.ask("knock", 2, url) == [None]
