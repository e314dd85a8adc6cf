"""Tests two dual-stack sites in a lab while routers, nodes and the server fail.

The tests run in order, share one cluster, and print their measurements.
"""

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

from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.e2e.two_sites import ALL, two_sites
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

REGISTRY = "10.50.0.250:5000"
LAYER_BYTES = 8_000_000
LOCAL_NODES = {"node1", "node3"}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    (folder / "registries.conf").write_text(f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CONTAINERS_REGISTRIES_CONF", str(folder / "registries.conf"))
        with two_sites(folder, families="IPv4,IPv6") as sites:
            yield sites


@contextlib.contextmanager
def timed(label):
    started_at = time.monotonic()
    yield
    print(f"\n  {label}: {time.monotonic() - started_at:.1f} s")


@contextlib.contextmanager
def forwarding_rule(sites, router, rule):
    table = f"table inet fault {{ chain f {{ type filter hook forward priority -1; {rule}; }}; }}"
    assert sites.lab.run(router, ["nft", table]).returncode == 0
    try:
        yield
    finally:
        sites.lab.run(router, ["nft", "delete table inet fault"])


def counted_bytes(sites, router):
    return int(re.search(r"bytes (\d+)", sites.lab.run(router, ["nft", "list table inet fault"]).stdout)[1])


def test_first_connection_to_a_pod_on_another_lan_opens_the_tunnel_and_succeeds(sites):
    sites.wait_for("node1", "near", LOCAL_NODES)
    assert not any(map(sites.has_tunnel, ALL))
    node_port_url = f"http://192.168.1.10:{sites.services['web']['ports'][0]['nodePort']}/"
    with timed("three connections to a node port, tunnel closed"):
        assert (
            set(
                TrafficSource(sites.lab, "client2").ask(
                    "knock", 20, node_port_url, node_port_url, node_port_url
                )
            )
            == ALL
        )
    assert not sites.has_tunnel("node3")
    assert sites.answers("node1", "web", family=1) == ALL


def test_large_downloads_and_pod_logs_and_port_forward_work_between_separate_lans(sites):
    name = sites.pod_names["node2"]
    sites.cluster.kubectl(
        "exec", name, "--", "sh", "-c", "head -c 20000000 /dev/zero > /www/big; echo made > /proc/1/fd/1"
    )
    fetch = f"wget -qO- http://{sites.pods['node2'].address}:8080/big | wc -c"
    with timed("20 MB from the other site"):
        assert (
            int(sites.cluster.kubectl("exec", sites.pod_names["node1"], "--", "sh", "-c", fetch))
            == 20_000_000
        )
    assert "made" in sites.cluster.kubectl("logs", name)
    with sites.cluster.popen("port-forward", name, ":8080", stdout=subprocess.PIPE) as forward:
        try:
            port = int(re.search(rb":(\d+) ->", forward.stdout.readline())[1])
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=20) as response:
                assert response.read() == b"node2\n"
        finally:
            forward.kill()


def test_node_data_usage_limit_counts_traffic_between_lans_but_not_within_a_lan(sites):
    kubectl = sites.cluster.kubectl
    names = sites.pod_names
    for node in ("node3", "node2"):
        kubectl("exec", names[node], "--", "sh", "-c", "head -c 30000000 /dev/zero > /www/big")
        kubectl(
            "exec", names["node1"], "--", "wget", "-qO", "/dev/null", f"{sites.pods[node].address}:8080/big"
        )
    kubectl("annotate", "nodes", "node2", "node3", "edgekube.io/data-budget=30M")
    for node, is_over in (("node2", True), ("node3", False)):
        kubectl("wait", f"node/{node}", f"--for=condition=OverBudget={is_over}", "--timeout=90s", timeout=100)
    print(sites.cluster.edgekube("node", "list", "-o", "wide").stdout)
    kubectl("annotate", "nodes", "node2", "node3", "edgekube.io/data-budget-")
    kubectl("wait", "node/node2", "--for=condition=OverBudget=False", "--timeout=90s", timeout=100)


def publish_image(folder):
    """Write a single-layer image in the file layout that a registry serves."""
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


REGISTRY_SCRIPT = """
import http.server as h, os, sys
os.chdir(sys.argv[1])
h.SimpleHTTPRequestHandler.extensions_map[""] = "application/vnd.oci.image.manifest.v1+json"
server = h.socketserver.ThreadingTCPServer(("", 5000), h.SimpleHTTPRequestHandler)
if not os.fork():
    for number in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), number)
    server.serve_forever()
"""


def test_image_is_downloaded_only_once_for_two_nodes_on_the_same_lan(sites, tmp_path):
    publish_image(tmp_path)
    assert sites.lab.run("client1", [sys.executable, "-c", REGISTRY_SCRIPT, str(tmp_path)]).returncode == 0
    spec = {"restartPolicy": "Never", "containers": [{"name": "big", "image": f"{REGISTRY}/big:1"}]}

    def pulled():
        return {
            each["involvedObject"]["name"] for each in sites.items("events") if each["reason"] == "Pulled"
        }

    with forwarding_rule(sites, "nat1", "tcp sport 5000 counter"):
        for node in LOCAL_NODES:
            pod = {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": node},
                "spec": spec | {"nodeName": node},
            }
            sites.cluster.api.json("POST", "/api/v1/namespaces/default/pods", pod)
        eventually(lambda: pulled() >= LOCAL_NODES or time.sleep(1), "both nodes have the image", 120)
        counted = counted_bytes(sites, "nat1")
    sites.cluster.kubectl("delete", "pods", *LOCAL_NODES)
    print(f"\n  two nodes pulled {LAYER_BYTES} bytes each; {counted} bytes passed their router")
    assert LAYER_BYTES < counted < 1.2 * LAYER_BYTES


def test_service_avoids_endpoint_on_another_lan_whose_firewall_blocks_the_wireguard_tunnel(sites):
    url = f"http://{sites.services['web']['clusterIP']}/"
    with forwarding_rule(sites, "nat2", "meta l4proto udp drop"):
        with timed("a connection to the blocked site is served by a local endpoint"):
            assert set(sites.pods["node1"].ask("knock", 80, url, url, url, timeout=100)) == LOCAL_NODES
        assert sites.answers("node1", "web") == LOCAL_NODES
        eventually(
            lambda: "default/web on node node2" in sites.warnings("node1"),
            "an event reports the unreachable endpoint",
        )
        print(sites.warnings("node1"))
    with timed("recovery after the firewall rule is removed"):
        sites.wait_for("node1", "web", ALL)


@pytest.mark.parametrize("machine", ["nat2", "node2"])
def test_service_spanning_two_lans_recovers_after_router_or_node_power_cut(sites, machine):
    sites.lab.power(machine, "off")
    sites.lab.power(machine, "on")
    with timed(f"recovery after a power cut of {machine}"):
        sites.wait_for("node1", "web", ALL, 180)


def test_service_uses_only_reachable_endpoints_on_its_own_lan_while_server_is_down(sites):
    sites.lab.power("server1", "off")
    with timed("only local endpoints are used"):
        sites.wait_for("node1", "web", LOCAL_NODES)
    sites.lab.power("node3", "off")
    with timed("a powered-off local node is also avoided"):
        sites.wait_for("node1", "web", {"node1"}, 180)
    sites.lab.power("node3", "on")
    with timed("the local node is used again after it boots"):
        sites.wait_for("node1", "web", LOCAL_NODES)
    sites.lab.power("server1", "on")
    with timed("recovery after the server returns"):
        sites.wait_for("node1", "web", ALL, 180)


def test_idle_wireguard_tunnel_between_lans_is_closed(sites):
    started_at = time.monotonic()
    with forwarding_rule(sites, "nat2", "meta l4proto udp counter"):
        eventually(
            lambda: time.sleep(5) or not any(map(sites.has_tunnel, ALL)), "all tunnels are closed", 400
        )
        counted = counted_bytes(sites, "nat2")
    seconds = time.monotonic() - started_at
    print(f"\n  closed after {seconds:.0f} s; until then {counted / seconds:.1f} B/s with headers")


def test_deleted_node_loses_its_wireguard_tunnel_to_nodes_on_other_lans(sites):
    url = f"http://{sites.pods['node1'].address}:8080/"
    removed_node = TrafficSource(sites.lab, "node2")
    assert removed_node.ask("knock", 20, url) == ["node1"]
    sites.cluster.kubectl("delete", "node", "node2")
    eventually(lambda: not sites.has_tunnel("node1"), "its peer closes the tunnel")
    assert removed_node.ask("knock", 2, url) == [None]
