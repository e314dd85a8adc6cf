"""
Connections between a sandboxed cluster and its host, with real slirp4netns, HAProxy and docker-registry.

The host is itself a sandbox without a route to the outside. It has a name server on 127.0.0.53, as
with systemd-resolved, a registry on 127.0.0.1, and a web server at an address that stands for the Internet.
"""

import contextlib
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from edgekube.install.local import sandbox
from edgekube.lab import demo
from tests.support.e2e.harness import BIN
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

INTERNET_ADDRESS = "203.0.113.7"
INTERNET_URL = "http://www.example.com:8000/"
UDP_CLIENT = """
import socket
with socket.socket(type=socket.SOCK_DGRAM) as client:
    client.settimeout(1)
    client.sendto(b"ping", ("127.0.0.1", 5353))
    print(client.recv(100).decode())
"""
UDP_SERVER = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("10.50.0.2", 7007))
server.settimeout(120)
while True:
    data, client = server.recvfrom(100)
    server.sendto(data.upper(), client)
"""
HOST_NETWORK_STATE = "ip -4 -oneline address; ip -4 route show table all; ip rule; nft list ruleset"


@dataclass(frozen=True)
class Host:
    """The machine on which the user runs edgekube."""

    machine: sandbox.MachineRef
    folder: Path

    def attempt(self, *command):
        args = sandbox.enter(self.machine, list(map(str, command)))
        return subprocess.run(args, capture_output=True, text=True, timeout=120, check=False)

    def run(self, *command):
        result = self.attempt(*command)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def page(self, url, *options):
        """Return the page at a URL, or an empty string if the request fails."""
        return self.attempt("curl", "--silent", "--fail", "--max-time", "3", *options, url).stdout

    def kubectl(self, *args):
        return self.run(BIN / "kubectl", *self._kubectl_flags, *args)

    def in_pod(self, *command):
        return self.attempt(BIN / "kubectl", *self._kubectl_flags, "exec", "deployment/demo", "--", *command)

    @property
    def _kubectl_flags(self):
        return f"--kubeconfig={self.folder / 'kubeconfig'}", f"--cache-dir={self.folder / 'cache'}"

    def use_cluster(self, data_dir):
        # Copy on the simulated host, because a lab's disks are mounted only there.
        self.run("cp", data_dir / "server/admin.kubeconfig", self.folder / "kubeconfig")

    @contextlib.contextmanager
    def cluster(self, name, *flags):
        """Run `edgekube up --demo`, and yield its output."""
        data_dir = self.folder / name
        location_flags = (
            f"--data-dir={data_dir}",
            f"--run-dir={self.folder / 'run'}",
            f"--name=ek-{name}-{os.getpid()}",
        )
        try:
            output = self.run(BIN / "edgekube", "up", "--sandbox", "--demo", *location_flags, *flags)
            self.use_cluster(data_dir)
            yield output
        finally:
            self.run(BIN / "edgekube", "down", *location_flags)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("host")
    (folder / "www").mkdir()
    (folder / "www/index.html").write_text("the Internet")
    (folder / "resolv.conf").write_text("nameserver 127.0.0.53\n")
    storage = {"filesystem": {"rootdirectory": str(folder / "registry")}}
    (folder / "registry.yml").write_text(
        json.dumps({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5000"}})
    )
    name_server = str(REPO_ROOT / "tests/support/name_server.py")
    children = (
        ("dns", (sys.executable, name_server, "127.0.0.53", f"www.example.com={INTERNET_ADDRESS}")),
        ("registry", ("docker-registry", "serve", str(folder / "registry.yml"))),
        ("web", ("busybox", "httpd", "-f", "-p", "8000", "-h", str(folder / "www"))),
    )
    machine = sandbox.Machine(
        name="host",
        run_dir=folder,
        log_dir=folder / "logs",
        children=children,
        addresses=(f"{INTERNET_ADDRESS}/24",),
    )
    host = Host(sandbox.start(machine), folder)
    try:
        eventually(lambda: host.page("http://127.0.0.1:5000/v2/"), "the registry responds")
        host.run("mount", "--bind", folder / "resolv.conf", "/etc/resolv.conf")
        eventually(lambda: host.page(INTERNET_URL), "the host reaches the web server by name")
        demo.place_image(folder)
        podman = (
            "podman",
            f"--root={folder / 'podman'}",
            "--runroot=/run/edgekube-node/podman",
            # podman 5 records the boot ID in this directory, and each sandbox has another one.
            "--tmpdir=/run/edgekube-node/libpod",
            "--storage-driver=vfs",
        )
        host.run(*podman, "load", "--input", folder / "edgekube-demo.tar")
        host.run(
            *podman,
            "push",
            "--tls-verify=false",
            f"--digestfile={folder / 'digest'}",
            demo.IMAGE,
            "127.0.0.1:5000/app:1",
        )
        yield host
    finally:
        sandbox.stop(folder, "host")


def fetch_from_pod(host, url):
    return host.in_pod("wget", "-q", "-O", "-", url)


def create_ingress(host):
    host.kubectl("create", "ingress", "demo", "--rule=demo.localhost/*=demo:80")
    address = "--output=jsonpath={.status.loadBalancer.ingress[*].ip}"
    assert (
        eventually(lambda: host.kubectl("get", "ingress", "demo", address), "the Ingress has an address")
        == "127.0.0.1"
    )
    assert "Hello from" in eventually(lambda: host.page("http://demo.localhost/"), "the Ingress responds")


def create_load_balancer(host, name, port):
    host.kubectl(
        "expose",
        "deployment",
        "demo",
        f"--name={name}",
        f"--port={port}",
        "--target-port=8080",
        "--type=LoadBalancer",
    )
    address = "--output=jsonpath={.status.loadBalancer.ingress[*].ip}"
    return eventually(lambda: host.kubectl("get", "service", name, address), "the Service has an address")


class TestOnlineCluster:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def output(host):
        before = host.run("sh", "-c", HOST_NETWORK_STATE)
        with host.cluster("online") as printed:
            # No retry is allowed here: the URL must respond as soon as it is printed.
            assert "Hello from demo-" in host.page(printed.split()[-1])
            yield printed
            assert host.run("sh", "-c", HOST_NETWORK_STATE) == before
        assert host.attempt("pgrep", "-f", "slirp4netns|port_publisher").stdout == ""

    def test_edgekube_up_prints_demo_url_as_last_line(self, output):
        assert output.endswith("The demo is running at http://127.0.0.1:30080/\n")

    def test_pods_reach_the_internet_and_services_on_the_host(self, host):
        assert fetch_from_pod(host, INTERNET_URL).stdout == "the Internet"
        assert fetch_from_pod(host, "http://10.49.0.2:5000/v2/").stdout.strip() == "{}"

    def test_node_pulls_images_from_registry_on_host_loopback(self, host):
        digest = (host.folder / "digest").read_text()
        images = {"by-name": "localhost:5000/app:1", "by-digest": f"127.0.0.1:5000/app@{digest}"}
        for name, image in images.items():
            host.kubectl("run", name, f"--image={image}", "--image-pull-policy=Always")
        host.kubectl("wait", "--for=condition=Ready", "--timeout=90s", "pod", *images)

    def test_load_balancer_port_is_published_on_host_until_service_is_deleted(self, host):
        url = f"http://{create_load_balancer(host, 'balanced', 8081)}:8081/"
        assert "Hello from" in eventually(lambda: host.page(url), "the load balancer responds")
        host.kubectl("delete", "service", "balanced")
        eventually(lambda: not host.run("ss", "-Htl", "sport = :8081"), "the port is closed")

    def test_udp_load_balancer_relays_datagrams_and_replies(self, host):
        run_dir = host.folder / "run"
        name = f"ek-online-{os.getpid()}"
        supervisor = json.loads((run_dir / f"{name}.json").read_text())["pid"]
        server = (
            "nsenter",
            f"--target={supervisor}",
            "--net",
            "--pid",
            "setsid",
            "--fork",
            sys.executable,
            "-c",
            UDP_SERVER,
        )
        host.run("sh", "-c", '"$@" >/dev/null 2>&1', "sh", *server)
        service = {"type": "LoadBalancer", "ports": [{"port": 5353, "protocol": "UDP"}]}
        endpoints = [{"addresses": [{"ip": "10.50.0.2"}], "ports": [{"port": 7007, "protocol": "UDP"}]}]
        common = {"apiVersion": "v1", "metadata": {"name": "echo"}}
        items = [
            {**common, "kind": "Service", "spec": service},
            {**common, "kind": "Endpoints", "subsets": endpoints},
        ]
        (host.folder / "echo.json").write_text(
            json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )
        host.kubectl("apply", "--filename", host.folder / "echo.json")
        assert (
            eventually(lambda: host.attempt(sys.executable, "-c", UDP_CLIENT).stdout, "a reply arrives")
            == "PING\n"
        )

    def test_load_balancer_port_already_used_on_host_produces_event(self, host):
        create_load_balancer(host, "conflict", 8000)
        events = (
            "get",
            "events",
            "--field-selector=reason=PublishPortFailed",
            "--output=jsonpath={..message}",
        )
        message = eventually(lambda: host.kubectl(*events), "the conflict is reported")
        assert "Port 8000/TCP cannot be opened on the host's 127.0.0.1: Address already in use" in message
        assert host.page("http://127.0.0.1:8000/") == "the Internet"

    def test_ingress_is_reachable_from_host(self, host):
        create_ingress(host)

    def test_node_external_ip_and_dashboard_url_are_reachable_from_host(self, host):
        external = '--output=jsonpath={..addresses[?(@.type=="ExternalIP")].address}'
        address = eventually(
            lambda: host.kubectl("get", "nodes", external), "the node has an external address"
        )
        assert "Hello from" in host.page(f"http://{address}:30080/")
        link = host.run(
            BIN / "edgekube", "dashboard", "--phone", f"--kubeconfig={host.folder / 'kubeconfig'}"
        )
        assert "<html" in host.page(link.strip(), "--insecure")


def test_cluster_started_with_offline_flag_is_reachable_from_the_host_but_has_no_internet_access(host):
    with host.cluster("offline", "--offline", "--publish-address=127.0.0.2") as output:
        assert output.split()[-1] == "http://127.0.0.2:30080/"
        assert "Hello from demo-" in host.page("http://127.0.0.2:30080/")
        assert "Hello from demo-" in fetch_from_pod(host, "http://demo/").stdout
        assert "Network is unreachable" in fetch_from_pod(host, f"http://{INTERNET_ADDRESS}:8000/").stderr


@pytest.mark.extended
def test_simulated_cluster_with_online_flag_has_network_access_to_host_and_internet(host):
    directory = host.folder / "lab"
    location_flags = (f"--directory={directory}", f"--name=ek-online-lab-{os.getpid()}")
    try:
        output = host.run(BIN / "edgekube", "lab", "up", "--nodes=1", "--online", "--demo", *location_flags)
        host.use_cluster(directory / "server1")
        assert "Hello from demo-" in host.page(output.split()[-1])
        assert fetch_from_pod(host, INTERNET_URL).stdout == "the Internet"
        host.kubectl("run", "pulled", "--image=localhost:5000/app:1", "--image-pull-policy=Always")
        create_ingress(host)
        host.kubectl("wait", "--for=condition=Ready", "--timeout=90s", "pod/pulled")
    finally:
        host.run(BIN / "edgekube", "lab", "down", *location_flags)
