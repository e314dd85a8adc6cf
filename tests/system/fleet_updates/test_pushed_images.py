"""Tests pushed images in a lab with three servers and two nodes that have no Internet access.

The tests run in order, and share the lab.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

from edgekube.config.paths import AgentPaths
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import IDLE_COMMAND
from tests.support.e2e.servers import CORE, ControlPlane
from tests.support.pushed_images import registry_path
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
PUSHED_IMAGES = "/apis/edgekube.io/v1/namespaces/default/pushedimages"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("push"), name="push", servers=3, nodes=2) as cluster:
        servers = ControlPlane(cluster)
        servers.wait_healthy()
        yield servers


def push(servers, server, image, *, version, architectures=(goarch(), "riscv64")):  # noqa: B008
    """Push an image whose file /version names the version and the architecture."""
    arguments = []
    for architecture in architectures:
        archive = servers.lab.options.directory / f"{version}-{architecture}.tar"
        write_archive(
            archive,
            image,
            binary=Path(shutil.which("busybox")),
            applets=("sh", "sleep", "cat"),
            files={"version": f"{version} {architecture}".encode(), "data": os.urandom(3_000_000)},
            command=("sh", "-c", f"cat /version; echo; {IDLE_COMMAND[2]}"),
            architecture=architecture,
        )
        arguments += ["--archive", str(archive)]
    result = servers.edgekube(server, "image", "push", image, *arguments)
    assert result.returncode == 0, result.stderr + servers.tools.logs()
    return result


def create_pod(servers, server, name, *, node, image):
    spec = {"nodeName": node, "containers": [{"name": "main", "image": image}]}
    servers.call(server, f"{CORE}/pods", "POST", {"metadata": {"name": name}, "spec": spec})


def container_of(servers, server, name):
    pod = servers.attempt(server, f"{CORE}/pods/{name}") or {}
    return (pod.get("status", {}).get("containerStatuses") or [{"state": {}}])[0]


def wait_for_version(servers, server, name, *, version):
    """Wait until a pod runs, and check which version it prints."""
    try:
        eventually(lambda: "running" in container_of(servers, server, name)["state"], name, 90, interval=0.5)
    except pytest.fail.Exception:
        pytest.fail(f"{json.dumps(container_of(servers, server, name))}\n{servers.tools.logs()}")
    log = eventually(lambda: servers.edgekube(server, "logs", name).stdout, "the pod's log", interval=1)
    assert log == f"{version} {goarch()}\n"


def test_waiting_pod_starts_when_its_image_is_pushed(servers):
    create_pod(servers, "server1", "early", node="node1", image="app:1")
    eventually(lambda: "waiting" in container_of(servers, "server1", "early")["state"], "the pod waits")
    push(servers, "server2", "app:1", version="first")
    wait_for_version(servers, "server1", "early", version="first")


def test_new_pod_gets_the_newest_push_of_a_tag(servers):
    assert "replaced another image named app:1" in push(servers, "server1", "app:1", version="second").stderr
    create_pod(servers, "server1", "later", node="node1", image="library/app:1")
    wait_for_version(servers, "server1", "later", version="second")
    assert container_of(servers, "server1", "early")["restartCount"] == 0


def test_pod_reports_that_the_image_lacks_the_architecture_of_its_node(servers):
    push(servers, "server1", "foreign:1", version="foreign", architectures=["riscv64"])
    create_pod(servers, "server1", "foreign", node="node2", image="foreign:1")

    def message():
        return container_of(servers, "server1", "foreign")["state"].get("waiting", {}).get("message", "")

    assert "pushed image foreign:1" in eventually(message, "the pull fails", interval=0.5)
    assert "It is built for linux/riscv64" in message()


@pytest.mark.attack("stolen board", "downloads the pushed image of another node")
def test_node_certificate_gives_access_only_to_the_images_of_its_own_pods(servers):
    (digest,) = [
        each["spec"]["digest"]
        for each in servers.call("server1", PUSHED_IMAGES)["items"]
        if each["spec"]["image"] == "app:1"
    ]

    def status_for(node):
        paths = AgentPaths(servers.lab.options.directory / node / "agent")
        path = registry_path("default", "app:1", f"manifests/{digest}")
        url = f"https://{servers.lab.address('server1')}:6443{path}"
        tls = ("--cacert", paths.api_authority, "--cert", paths.api_certificate, "--key", paths.key)
        command = [
            "curl",
            "-s",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            *map(str, tls),
            url,
        ]
        return servers.lab.run(node, command).stdout

    assert (status_for("node1"), status_for("node2")) == ("200", "403")


def test_offline_node_restarts_its_pushed_image_after_a_power_cut(servers):
    lab = servers.lab
    lab.cut_power("node1")
    lab.start_node("node1", plugged=False)
    eventually(
        lambda: lab.run("node1", ["pgrep", "-cx", "sleep"]).stdout.strip() == "2", "both pods run", interval=1
    )
    lab.plug("node1")


def test_node_pulls_an_image_after_the_server_that_received_it_has_lost_power(servers):
    push(servers, "server1", "app:2", version="third")
    servers.lab.cut_power("server1")
    eventually(
        lambda: servers.attempt("server2", f"{CORE}/events?limit=1"), "there is a leader", 120, interval=1
    )
    create_pod(servers, "server2", "survivor", node="node2", image="app:2")
    wait_for_version(servers, "server2", "survivor", version="third")
