"""Tests what happens to pods when their node loses power in a two-node lab.

Deployment pods move to the other node. A StatefulSet pod must never run twice, so it waits for its node.
"""

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.e2e.shared_labs import TWO_NODES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

LAB = TWO_NODES


def template(app, node=""):
    selector = f"nodeSelector: {{kubernetes.io/hostname: {node}}}" if node else ""
    return f"""
    metadata: {{labels: {{app: {app}}}}}
    spec:
      terminationGracePeriodSeconds: 1
      {selector}
      tolerations:
      - {{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 3}}
      - {{key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 3}}
      containers: [{{name: c, image: "{IMAGE}", command: [sh, -c, "hostname | dd of=/data/who oflag=append conv=notrunc,fsync; exec sleep 3600"], volumeMounts: [{{name: data, mountPath: /data}}]}}]
"""  # noqa: E501


def manifests(victim):
    return f"""
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  serviceName: db
  replicas: 1
  selector: {{matchLabels: {{app: db}}}}
  template: {template("db", victim)}
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template: {template("web")}
      volumes: [{{name: data, emptyDir: {{}}}}]
"""


@pytest.fixture(scope="module")
def cluster(shared_labs):
    with shared_labs.borrow(LAB) as running:
        yield running


def pods(cluster, app):
    items = cluster.items(core.PODS, labels=f"app={app}")
    return {pod["metadata"]["name"]: pod for pod in items}


def ready(pod):
    conditions = pod["status"].get("conditions", ())
    return "deletionTimestamp" not in pod["metadata"] and ("Ready", "True") in [
        (c["type"], c["status"]) for c in conditions
    ]


@pytest.mark.long
def test_node_power_cut_is_reported_and_moves_deployment_pods_but_not_statefulset_pod(cluster):
    victim, other = cluster.lab.names
    cluster.create(manifests(victim))
    cluster.wait_for_rollout(apps.STATEFUL_SETS, "db")
    cluster.wait_for_rollout(apps.DEPLOYMENTS, "web")
    first = pods(cluster, "db")["db-0"]["metadata"]["uid"]

    cluster.api.call("DELETE", core.EVENTS.path("default"))
    cluster.lab.cut_power(victim)
    eventually(
        lambda: not cluster.api.node_ready(victim),
        "the node is NotReady",
        seconds=100,
        interval=1,
    )
    assert "NotReady" in cluster.kubectl("get", "node", victim)

    def moved():
        running = [pod for pod in pods(cluster, "web").values() if ready(pod)]
        return len(running) == 2 and {pod["spec"]["nodeName"] for pod in running} == {other}

    eventually(moved, "the Deployment's pods run on the other node", seconds=60, interval=1)
    waiting = pods(cluster, "db")["db-0"]
    assert waiting["metadata"]["uid"] == first, (
        "the StatefulSet pod was replaced although it might still be running"
    )
    eventually(lambda: not ready(pods(cluster, "db")["db-0"]), "the StatefulSet pod is not ready")

    cluster.lab.start_node(victim)

    def back():
        pod = pods(cluster, "db").get("db-0")
        restarted = pod["status"]["containerStatuses"][0]["restartCount"]
        return pod["metadata"]["uid"] == first and restarted == 1 and ready(pod)

    eventually(back, "the same StatefulSet pod is ready again", seconds=100)
    assert cluster.kubectl("exec", "db-0", "--", "cat", "/data/who").split() == ["db-0", "db-0"]
    eventually(lambda: len(pods(cluster, "web")) == 2, "the Deployment's old pods are deleted")

    def node_events():
        events = cluster.items(core.EVENTS)
        of_node = [event for event in events if event["involvedObject"]["name"] == victim]
        return {(event["source"]["component"], event["reason"]) for event in of_node}

    expected = {("node-controller", "NodeNotReady"), ("kubelet", "Rebooted")}
    eventually(lambda: expected <= node_events(), "there are NodeNotReady and Rebooted events")
