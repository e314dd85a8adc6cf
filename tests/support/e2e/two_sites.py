"""A lab with two sites behind NAT that both use 192.168.1.0/24.

node1 and node3 are at the first site. node2 is at the second site, where it has the same address as node1.
"""

import contextlib
import json
import time

from tests.support.e2e.harness import running_lab
from tests.support.e2e.manifests import node_web
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.waiting import eventually

SERVICES = {
    "web": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack"},
    "near": {"trafficDistribution": "PreferSameZone"},
    "local": {"internalTrafficPolicy": "Local"},
}
ALL = {"node1", "node2", "node3"}


class TwoSites:
    """A two-site lab with a web server on every node."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.lab = cluster.lab
        common = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}
        trees = [
            json.dumps(
                {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": common | spec}
            )
            for name, spec in SERVICES.items()
        ]
        web = node_web().partition("        readinessProbe")[0]
        cluster.kubectl("create", "--validate=false", "-f", "-", stdin="\n---\n".join([web, *trees]))
        cluster.kubectl("rollout", "status", "daemonset/web", "--timeout=300s", timeout=310)
        pods = {pod["spec"]["nodeName"]: pod for pod in self.items("pods")}
        self.pod_names = {node: pod["metadata"]["name"] for node, pod in pods.items()}
        self.pods = {
            node: TrafficSource(self.lab, node, pod["metadata"]["uid"], pod["status"]["podIP"])
            for node, pod in pods.items()
        }
        self.services = {item["metadata"]["name"]: item["spec"] for item in self.items("services")}

    def items(self, plural):
        return self.cluster.api.json("GET", f"/api/v1/namespaces/default/{plural}")["items"]

    def answers(self, node, service, family=0):
        """Connect six times from the node's pod to a Service, and return the set of responses and errors."""
        address = self.services[service]["clusterIPs"][family]
        return set(
            self.pods[node].ask(
                "spread", f"http://[{address}]/" if ":" in address else f"http://{address}/", 6
            )
        )

    def wait_for(self, node, service, nodes, seconds=90):
        eventually(
            lambda: self.answers(node, service) == nodes or time.sleep(1),
            f"Service {service} routes traffic from {node} to {nodes}",
            seconds,
        )

    def has_tunnel(self, node):
        return self.lab.run(node, ["ip", "link", "show", "ekwg"]).returncode == 0

    def warnings(self, node):
        return "\n".join(
            f"{each['reason']}: {each['message']}"
            for each in self.items("events")
            if each["involvedObject"]["name"] == node and each["type"] == "Warning"
        )


@contextlib.contextmanager
def two_sites(directory, **options):
    with running_lab(directory, name="ek-sites", nodes=3, sites=2, **options) as cluster:
        yield TwoSites(cluster)
