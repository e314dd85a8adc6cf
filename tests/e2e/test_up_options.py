"""`edgekube up` with everything that is not the default: IPv6 alone, VXLAN, the kubelet's port."""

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
        agent_flags=("--kubelet-port=10250",),
    ) as running:
        yield running


def test_an_ingress_leads_to_pods_of_ipv6(cluster):
    assert "Hello from demo-" in cluster.run_demo()
    cluster.kubectl("apply", "-f", "-", stdin=json.dumps(SITE))
    address = cluster.options.node_addresses[0]
    ask = (
        "timeout",
        "5",
        "busybox",
        "wget",
        "-qO-",
        "--header",
        "Host: demo.example.com",
        f"http://[{address}]/",
    )
    eventually(lambda: "Hello from demo-" in cluster.inside(*ask).stdout, "the site answers")
    eventually(lambda: address in cluster.kubectl("get", "ingress", "demo"), "its address is shown")
    assert "vxlan" in cluster.inside("ip", "-details", "link", "show", "ekvx").stdout


def test_the_kubelets_port_answers_those_whom_the_api_server_allows(cluster, tmp_path):
    def ask(path, *flags):
        url = f"https://[{cluster.options.node_addresses[0]}]:10250/{path}"
        return cluster.inside("curl", "-gsk", "-w", "%{http_code}", *flags, url).stdout

    eventually(lambda: ask("metrics") == "Unauthorized401", "it answers")
    assert ask("metrics", "--oauth2-bearer", "guessed") == "Unauthorized401"
    cluster.kubectl("create", "clusterrole", "scrape", "--verb=get", "--resource=nodes/metrics")
    cluster.kubectl(
        "create", "clusterrolebinding", "scrape", "--clusterrole=scrape", "--serviceaccount=default:default"
    )
    token = ("--oauth2-bearer", cluster.kubectl("create", "token", "default").strip())
    eventually(lambda: "node_memory_working_set_bytes" in ask("metrics/resource", *token), "it is scraped")
    assert [ask(path, *token)[-3:] for path in ("metrics/cadvisor", "pods", "logs/")] == ["200", "403", "403"]
    assert ask("configz", *token)[-3:] == "403"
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
        assert word in ask(path, "--cert", str(tmp_path / "admin.pem"))
