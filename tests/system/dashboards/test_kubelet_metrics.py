"""Scrapes a node that has default settings with a real Prometheus, in the way that the usual charts do.

The ServiceAccount has only the permission `nodes/metrics`. The queries use the label selectors of the
dashboards and rules in kube-prometheus-stack 88.5.3.
"""

import json
import subprocess
from pathlib import Path

import pytest

from edgekube.install.local import sandbox
from tests.support.e2e.harness import IMAGE, running_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)

PAGES = ("/metrics", "/metrics/cadvisor", "/metrics/probes", "/metrics/resource")
CONTAINER = 'metrics_path="/metrics/cadvisor", pod="busy", container!="", image!=""'
CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "data"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
}
BUSY_LOOP = "while true; do :; done"
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "busy"},
    "spec": {
        "terminationGracePeriodSeconds": 0,
        "containers": [
            {
                "name": "main",
                "image": IMAGE,
                "command": ["sh", "-c", BUSY_LOOP],
                "resources": {"limits": {"cpu": "20m", "memory": "32Mi"}},
                "readinessProbe": {"exec": {"command": ["sh", "-c", "true"]}, "timeoutSeconds": 10},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }
        ],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    },
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("metrics"), name="ek-metrics") as running:
        eventually(lambda: "default" in running.kubectl("get", "sa"), "the default ServiceAccount exists")
        running.kubectl("apply", "-f", "-", stdin=json.dumps(CLAIM) + json.dumps(POD))
        rules = ("--verb=get", "--resource=nodes/metrics", "--non-resource-url=/metrics")
        running.kubectl("create", "clusterrole", "scrape", *rules)
        binding = ("--clusterrole=scrape", "--serviceaccount=default:default")
        running.kubectl("create", "clusterrolebinding", "scrape", *binding)
        yield running


@pytest.fixture(scope="module")
def query(cluster, tmp_path_factory):
    """Run Prometheus on the node, and yield a function that returns the result of a query."""
    status = cluster.json("get", "node", "edge1")["status"]
    kubelet = f"{status['addresses'][0]['address']}:{status['daemonEndpoints']['kubeletEndpoint']['Port']}"
    token = cluster.kubectl("create", "token", "default").strip()

    def job(name, target, path):
        return {
            "job_name": name + path,
            "scheme": "https",
            "metrics_path": path,
            "scrape_interval": "5s",
            "authorization": {"credentials": token},
            "tls_config": {"insecure_skip_verify": True},
            "static_configs": [{"targets": [target], "labels": {"job": name, "metrics_path": path}}],
        }

    jobs = [job("kubelet", kubelet, page) for page in PAGES]
    jobs.append(job("apiserver", "127.0.0.1:6443", "/metrics"))
    folder = tmp_path_factory.mktemp("prometheus")
    (folder / "config").write_text(json.dumps({"scrape_configs": jobs}))
    command = ("prometheus", f"--config.file={folder}/config", f"--storage.tsdb.path={folder}/data")

    def run_query(expression):
        url = "http://127.0.0.1:9090/api/v1/query"
        output = cluster.inside("curl", "-sf", url, "--data-urlencode", f"query={expression}").stdout
        return json.loads(output)["data"]["result"] if output else []

    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    with subprocess.Popen(sandbox.enter(handle, (*command, "--log.level=warn"))):
        try:
            yield run_query
        finally:
            cluster.kill(f"prometheus --config.file={folder}")


@pytest.mark.parametrize(
    "expression",
    [
        'sum(up{job="kubelet"}) == 4',
        f"container_memory_rss{{{CONTAINER}}} > 0",
        f"container_memory_cache{{{CONTAINER}}}",
        f"rate(container_cpu_usage_seconds_total{{{CONTAINER}}}[5m]) > 0",
        f"increase(container_cpu_cfs_throttled_periods_total{{{CONTAINER}}}[5m]) > 0",
        # With cgroup v1, recent kernels count I/O only on disks that have a limit, so this can be 0.
        f'container_fs_writes_bytes_total{{{CONTAINER}, device=~"/dev/[a-z].+"}}',
        'container_network_transmit_packets_total{pod="busy"}',
        'kubelet_volume_stats_used_bytes{namespace="default", persistentvolumeclaim="data"} > 0',
        "kubelet_running_pods == 1",
        "kubelet_certificate_manager_client_ttl_seconds > 86400 * 180",
        "histogram_quantile(0.99, rate(kubelet_pleg_relist_duration_seconds_bucket[5m]))",
        'prober_probe_total{pod="busy", probe_type="Readiness", result="successful"} > 0',
        'apiserver_request_sli_duration_seconds_bucket{verb="POST", resource="pods", le=~"30(.0)?"} > 0',
        "histogram_quantile(0.01, apiserver_client_certificate_expiration_seconds_bucket) > 604800",
        "apiserver_request_terminations_total == 0",
        "count by (major, minor) (kubernetes_build_info) == 2",
        'container_start_time_seconds{metrics_path="/metrics/resource", pod="busy"} > 0',
    ],
)
def test_query_returns_data(query, expression):
    eventually(lambda: query(expression), expression)


def test_api_server_proxy_serves_the_same_details(cluster):
    path = "/api/v1/nodes/edge1/proxy"
    eventually(
        lambda: "container_memory_rss{" in cluster.kubectl("get", "--raw", f"{path}/metrics/cadvisor"),
        "the page has the pod's RSS",
    )
    (pod,) = json.loads(cluster.kubectl("get", "--raw", f"{path}/stats/summary"))["pods"]
    assert pod["memory"]["rssBytes"] > 0
    assert [volume["pvcRef"]["name"] for volume in pod["volume"]] == ["data"]


def test_port_is_served_by_an_unprivileged_process_that_is_replaced_after_a_crash(cluster, query):
    eventually(lambda: query('up{job="kubelet"} == 1'), "Prometheus scrapes the node")
    first = cluster.pid_of("kubelet_api.server")
    assert "Uid:\t65526\t65526\t65526" in Path(f"/proc/{first}/status").read_text()
    cluster.kill("kubelet_api.server")
    url = "https://127.0.0.1:10250/metrics"
    eventually(lambda: cluster.inside("curl", "-sk", url).stdout == "Unauthorized", "the port responds again")
    assert cluster.pid_of("kubelet_api.server") not in {0, first}
