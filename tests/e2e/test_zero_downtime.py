"""Sends continuous requests to a Service while its pods change, and checks that none fails."""

import contextlib
import json

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.e2e.shared_labs import TWO_LANS
from tests.support.e2e.traffic_sources import TrafficSource
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(200)]

LAB = TWO_LANS
REQUEST_INTERVAL_SECONDS = 0.01
"""The time between two requests from one source."""
WEB = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 3
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 20
      containers:
      - name: web
        image: {IMAGE}
        command:
        - sh
        - -c
        - |
          mkdir -p /www
          echo $VERSION > /www/index.html
          httpd -f -p 8080 -h /www &
          trap 'kill $!; exit' TERM
          wait
        env: [{{name: VERSION, value: one}}]
        ports: [{{name: http, containerPort: 8080}}]
        readinessProbe: {{httpGet: {{path: /, port: http}}, periodSeconds: 1}}
        lifecycle: {{preStop: {{sleep: {{seconds: 3}}}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: NodePort
  selector: {{app: web}}
  ports: [{{name: http, port: 80, targetPort: http}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: visitor}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, 'trap exit TERM; sleep 3600 & wait']
"""


@pytest.fixture(scope="module")
def cluster(shared_labs):
    with shared_labs.borrow(LAB) as running:
        running.create(WEB)
        running.wait_for_rollout(apps.DEPLOYMENTS, "web")
        running.wait_for_pod("visitor")
        yield running


@pytest.fixture
def sources(cluster):
    """Return the URL to request for each traffic source."""
    lab = cluster.lab
    spec = cluster.get(core.SERVICES, "web")["spec"]
    pod = cluster.get(core.PODS, "visitor")
    inside = f"http://{spec['clusterIP']}/"
    port = spec["ports"][0]["nodePort"]
    found = {
        TrafficSource(lab, pod["spec"]["nodeName"], pod["metadata"]["uid"]): inside,
        TrafficSource(lab, "node2"): inside,
        TrafficSource(lab, "client1"): f"http://{lab.address('node3')}:{port}/",
    }
    for source, url in found.items():
        eventually(
            lambda source=source, url=url: (
                not any(w.startswith("error") for w in source.ask("spread", url, 6))
            ),
            f"the Service responds to {source.machine}",
        )
    return found


@contextlib.contextmanager
def requests(sources):
    """Send requests from every source during the block, and assert that none fails.

    After the block, the yielded list contains the response counts of each source.
    """
    response_counts = []
    with contextlib.ExitStack() as stack:
        outputs = [
            stack.enter_context(source.in_background("steady", url, REQUEST_INTERVAL_SECONDS, first=True))
            for source, url in sources.items()
        ]
        yield response_counts
    for source, (result,) in zip(sources, outputs, strict=True):
        assert result["failed"] == [], f"{source.machine}: {result}"
        assert sum(result["answers"].values()) > 50
        response_counts.append(result["answers"])


def roll_out(cluster, *args, replicas=3):
    """Run a kubectl command, and wait until the rollout is complete and the old pods are gone."""
    cluster.kubectl(*args)
    cluster.wait_for_rollout(apps.DEPLOYMENTS, "web")
    eventually(lambda: len(pods(cluster)) == replicas, "the old pods are gone")


def pods(cluster):
    return [pod["metadata"]["name"] for pod in cluster.items(core.PODS, labels="app=web")]


def test_first_connection_to_a_service_succeeds_before_the_node_has_fetched_its_endpoints(cluster):
    lab = cluster.lab
    address = cluster.items(core.PODS, labels="app=web")[0]["status"]["podIP"]
    unready = [{"addresses": [f"10.244.200.{n}"], "conditions": {"ready": False}} for n in range(1, 20)]
    endpoints = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "addressType": "IPv4",
        "metadata": {"name": "large", "labels": {"kubernetes.io/service-name": "large"}},
        "ports": [{"name": "80", "port": 8080}],
        "endpoints": [*unready, {"addresses": [address]}],
    }
    cluster.create(json.dumps(endpoints))
    cluster.kubectl("create", "service", "nodeport", "large", "--tcp=80")
    spec = cluster.get(core.SERVICES, "large")["spec"]
    targets = {
        "node2": (TrafficSource(lab, "node2"), f"http://{spec['clusterIP']}/"),
        "node3": (
            TrafficSource(lab, "client1"),
            f"http://{lab.address('node3')}:{spec['ports'][0]['nodePort']}/",
        ),
    }

    def has_no_endpoints(node):
        return (
            "default/large:80: no endpoints"
            in lab.run(node, ["nft", "list", "table", "ip", "edgekube"]).stdout
        )

    for node in lab.names:
        eventually(lambda node=node: has_no_endpoints(node), f"{node} has the Service without its endpoints")
    for node, (source, url) in targets.items():
        assert has_no_endpoints(node)
        assert source.ask("knock", 20, url) != [None]
    assert has_no_endpoints("node1")


def test_no_request_to_a_service_fails_during_rolling_update(cluster, sources):
    with requests(sources) as response_counts:
        roll_out(cluster, "set", "env", "deployment/web", "VERSION=two")
    for answers in response_counts:
        assert set(answers) == {"one", "two"}


@pytest.mark.extended
def test_no_request_to_a_service_fails_while_its_deployment_scales_up_and_down(cluster, sources):
    with requests(sources):
        roll_out(cluster, "scale", "deployment/web", "--replicas=5", replicas=5)
        roll_out(cluster, "scale", "deployment/web", "--replicas=1", replicas=1)
        roll_out(cluster, "scale", "deployment/web", "--replicas=3", replicas=3)


@pytest.mark.extended
def test_no_request_to_a_service_fails_while_its_pods_are_deleted(cluster, sources):
    with requests(sources):
        for name in pods(cluster)[:2]:
            cluster.kubectl("delete", "pod", name, timeout=60)
            cluster.wait_for_rollout(apps.DEPLOYMENTS, "web")
