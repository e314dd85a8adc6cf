"""Tests `edgekube up` with non-default options: IPv6 only and VXLAN. It also tests the kubelet port."""

import json

import pytest

from edgekube.client import kubeconfig
from tests.support.e2e.harness import running_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

SITE = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "Ingress",
    "metadata": {"name": "demo"},
    "spec": {
        "ingressClassName": "edgekube",
        "rules": [
            {
                "host": "demo.example.com",
                "http": {
                    "paths": [
                        {
                            "path": "/",
                            "pathType": "Prefix",
                            "backend": {"service": {"name": "demo", "port": {"number": 80}}},
                        }
                    ]
                },
            }
        ],
    },
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(
        tmp_path_factory.mktemp("options"),
        name="ek-options",
        families="IPv6",
        network="vxlan",
    ) as running:
        yield running


def test_ingress_routes_to_pods_in_ipv6_only_cluster(cluster):
    assert "Hello from demo-" in cluster.run_demo()
    cluster.create(json.dumps(SITE))
    address = cluster.options.node_addresses[0]
    wget = (
        "timeout",
        "5",
        "busybox",
        "wget",
        "-qO-",
        "--header",
        "Host: demo.example.com",
        f"http://[{address}]/",
    )
    eventually(lambda: "Hello from demo-" in cluster.inside(*wget).stdout, "the site responds")
    eventually(lambda: address in cluster.kubectl("get", "ingress", "demo"), "the Ingress has an address")
    assert "vxlan" in cluster.inside("ip", "-details", "link", "show", "ekvx").stdout


def test_kubelet_port_serves_only_clients_that_api_server_authorizes(cluster, tmp_path):
    def request(path, *flags):
        url = f"https://[{cluster.options.node_addresses[0]}]:10250/{path}"
        return cluster.inside("curl", "-gsk", "-w", "%{http_code}", *flags, url).stdout

    eventually(lambda: request("metrics") == "Unauthorized401", "the kubelet port responds")
    assert request("metrics", "--oauth2-bearer", "guessed") == "Unauthorized401"
    cluster.kubectl("create", "clusterrole", "scrape", "--verb=get", "--resource=nodes/metrics")
    cluster.kubectl(
        "create", "clusterrolebinding", "scrape", "--clusterrole=scrape", "--serviceaccount=default:default"
    )
    token = ("--oauth2-bearer", cluster.kubectl("create", "token", "default").strip())
    eventually(
        lambda: "node_memory_working_set_bytes" in request("metrics/resource", *token),
        "the token can read resource metrics",
    )
    assert [request(path, *token)[-3:] for path in ("metrics/cadvisor", "pods", "logs/")] == [
        "200",
        "403",
        "403",
    ]
    assert request("configz", *token)[-3:] == "403"
    settings = cluster.kubectl("get", "--raw", "/api/v1/nodes/edge1/proxy/configz")
    assert '"port":10250' in settings
    admin = kubeconfig.load((cluster.paths.kubeconfig,))
    (tmp_path / "admin.pem").write_bytes(admin.certificate + admin.key)
    for path, word in {
        "pods": "PodList",
        "stats/summary": "edge1",
        "logs/": "200",
        "configz": settings,
    }.items():
        assert word in request(path, "--cert", str(tmp_path / "admin.pem"))
