"""Runs `edgekube ingress` on a node of a real cluster, and requests a site with and without TLS."""

import base64
import subprocess
from datetime import UTC, datetime

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.install.local import sandbox
from edgekube.lib import pki
from tests.support.e2e.harness import BIN
from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

SITE = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  tls: [{hosts: [shop.example.com], secretName: shop}]
  rules:
  - host: shop.example.com
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}
      - {path: /missing, pathType: Prefix, backend: {service: {name: missing, port: {number: 80}}}}
"""


@pytest.fixture
def controller(cluster, tmp_path_factory):
    tmp_path = tmp_path_factory.mktemp("proxy")  # HAProxy limits socket paths to 97 characters.
    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    command = [
        str(BIN / "edgekube"),
        "ingress",
        "--kubeconfig",
        str(inside_kubeconfig(cluster, tmp_path)),
        "--run-dir",
        str(tmp_path / "ingress"),
        "--http",
        "*:8088",
        "--https",
        "*:8443",
        "--address",
        "10.50.0.2",
    ]
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(sandbox.enter(handle, command), stdout=log, stderr=log)
        yield process
        # nsenter(1) waits for its child, so find that child by its arguments.
        cluster.inside("pkill", "-TERM", "-f", f"{tmp_path}/ingress")
        process.wait(20)
    assert not cluster.inside("pgrep", "-f", f"{tmp_path}/ingress").stdout, (
        "the proxy kept running after its controller exited"
    )


def inside_kubeconfig(cluster, tmp_path):
    """Write a copy of the administrator's kubeconfig that uses the API address seen from the node."""
    path = tmp_path / "kubeconfig"
    text = cluster.paths.kubeconfig.read_text()
    (server,) = (line.split()[-1] for line in text.splitlines() if "server:" in line)
    path.write_text(text.replace(server, "https://10.50.0.2:6443"))
    return path


def request_site(cluster, url, *, insecure=True):
    flags = ["--no-check-certificate"] if insecure else []
    return cluster.inside(
        "timeout", "5", "busybox", "wget", *flags, "-qO-", "--header", "Host: shop.example.com", url
    )


def test_ingress_routes_by_host_name_serves_tls_and_reports_status(cluster, namespace_name, k, controller):
    script = "mkdir /w; echo hello > /w/index.html; httpd -p 8080 -h /w; " + IDLE_COMMAND[2]
    k("create", "deployment", "shop", f"--image={IMAGE}", "--replicas=2", "--", "sh", "-c", script)
    k("expose", "deployment", "shop", "--port=80", "--target-port=8080")
    authority = pki.new_authority("test", datetime.now(UTC))
    pair = pki.issue(authority, pki.Subject(name="shop", hosts=("shop.example.com",)), datetime.now(UTC))
    data = {
        name: base64.b64encode(part).decode() for name, part in (("crt", pair.certificate), ("key", pair.key))
    }
    secret = f"""
apiVersion: v1
kind: Secret
metadata: {{name: shop}}
type: kubernetes.io/tls
data: {{tls.crt: {data["crt"]}, tls.key: {data["key"]}}}
"""
    k.create(secret + "---" + SITE)
    k.wait_for_rollout(apps.DEPLOYMENTS, "shop")
    eventually(
        lambda: request_site(cluster, "http://10.50.0.2:8088/").stdout == "hello\n", "the site responds"
    )
    eventually(
        lambda: request_site(cluster, "http://10.50.0.2/").stdout == "hello\n",
        "the server's built-in ingress responds",
    )
    eventually(lambda: "10.50.0.2" in k("get", "ingress", "shop"), "the Ingress has an address")
    assert "503" in request_site(cluster, "http://10.50.0.2:8088/missing").stderr
    eventually(
        lambda: f"Service {namespace_name}/missing does not exist" in k("get", "events"),
        "an event reports the missing Service",
    )
    code = (
        "import ssl, socket; c = ssl._create_unverified_context(); "
        "s = c.wrap_socket(socket.create_connection(('10.50.0.2', 8443), 5), "
        "server_hostname='shop.example.com'); "
        "s.send(b'GET / HTTP/1.0\\r\\nHost: shop.example.com\\r\\n\\r\\n'); print(s.recv(10000).decode())"
    )
    eventually(lambda: "hello" in cluster.inside("python3", "-c", code).stdout, "the site responds over TLS")
    k("delete", "ingress", "shop")
    eventually(
        lambda: "404" in request_site(cluster, "http://10.50.0.2:8088/").stderr,
        "the deleted Ingress returns 404",
    )
