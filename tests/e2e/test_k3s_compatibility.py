"""Tests node behavior that users who come from k3s rely on."""

import sys

import pytest

from tests.support.e2e.manifests import volume_user
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

PI_HOLE = """
import socket, subprocess, sys
tcp, udp = socket.create_server(("", 53)), socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 53))
subprocess.run(["nsenter", f"--net={sys.argv[1]}", "busybox", "nslookup", "-type=a", "kubernetes.default.svc.cluster.local", "10.96.0.10"])
"""  # noqa: E501


def test_node_matches_k3s_in_log_paths_port_53_use_localhost_node_ports_and_exec_in_terminating_pods(
    cluster, namespace_name, k
):
    script = (
        "echo hello; echo hello > /index.html; httpd -p 8080 -h /; trap 'touch /signaled' TERM; "
        "until [ -e /go ]; do sleep 1; done"
    )
    pod = volume_user("web", "hostPath: {path: /var/log}", command=script)
    k.create(pod.replace("/data", "/var/log"))
    port = k("expose", "pod/web", "--port=8080", "--type=NodePort", "-o", "jsonpath={..nodePort}")
    k.wait_for_pod("web")
    eventually(
        lambda: cluster.inside("curl", "-sm5", f"127.0.0.1:{port}").stdout == "hello\n",
        "the NodePort responds on localhost",
    )

    logs = (
        f"/var/log/containers/web_{namespace_name}_main-*.log /var/log/pods/{namespace_name}_web_*/main/0.log"
    )
    assert (
        k("exec", "web", "--", "sh", "-c", f"cat {logs} # {'long ' * 4000}").count(" stdout F hello\n") == 2
    )

    uid = cluster.api.json("GET", f"/api/v1/namespaces/{namespace_name}/pods/web")["metadata"]["uid"]
    netns = cluster.inside("sh", "-c", f"echo /run/netns/*{uid}*").stdout.strip()
    lookup = cluster.inside(sys.executable, "-S", "-c", PI_HOLE, netns)
    assert "Address: 10.96.0.1\n" in lookup.stdout, lookup

    k("delete", "pod/web", "--wait=false", "--grace-period=100")
    k("exec", "web", "--", "sh", "-c", "until [ -e /signaled ]; do sleep 0.2; done")
    assert "terminating" in k("exec", "web", "--", "sh", "-c", "echo terminating; touch /go", check=False)
    k("wait", "--for=delete", "pod/web")
    assert namespace_name not in cluster.inside("ls", "/var/log/containers", "/var/log/pods").stdout


def test_dns_and_metrics_server_appear_as_pods_in_kube_system(cluster):
    def ready():
        rows = map(str.split, cluster.kubectl("-n", "kube-system", "get", "pods").splitlines())
        return {row[0] for row in rows if row[1:3] == ["1/1", "Running"]}

    eventually(
        lambda: ready() >= {"kube-dns-edge1", "metrics-server-edge1"},
        "the DNS and metrics-server pods are listed as ready",
    )
    assert "control-plane" in cluster.kubectl("get", "node", "edge1")
    assert "on 10.96.0.10" in cluster.kubectl(
        "-n", "kube-system", "logs", "-l", "k8s-app=kube-dns", "--tail=-1"
    )
