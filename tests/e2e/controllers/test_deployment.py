"""Tests rolling updates, pauses, rollbacks and progress deadlines of Deployments on a real cluster."""

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

WEB = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 3
  strategy: {{rollingUpdate: {{maxUnavailable: 1, maxSurge: 1}}}}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: c, image: "{IMAGE}", command: [sleep, "3600"]}}]
"""


def available(cluster, namespace_name):
    return cluster.json("-n", namespace_name, "get", "deployment", "web")["status"].get(
        "availableReplicas", 0
    )


def test_deployment_rolling_update_respects_max_unavailable_and_can_be_undone(cluster, namespace_name, k):
    k("apply", "-f", "-", stdin=WEB)
    k("rollout", "status", "deployment/web", "--timeout=60s")
    generation = int(k("set", "env", "deployment/web", "V=2", "-o", "jsonpath={.metadata.generation}"))
    lowest = 3

    def updated():
        nonlocal lowest
        lowest = min(lowest, available(cluster, namespace_name))
        status = cluster.json("-n", namespace_name, "get", "deployment", "web")["status"]
        counts = {status.get(name) for name in ("updatedReplicas", "availableReplicas", "replicas")}
        return status["observedGeneration"] >= generation and counts == {3}

    eventually(updated, "all replicas are updated and available")
    assert lowest >= 2
    assert k("get", "rs", "-o", "jsonpath={.items[*].spec.replicas}").split().count("3") == 1
    k("rollout", "undo", "deployment/web")
    k("rollout", "status", "deployment/web", "--timeout=60s")
    assert (
        "env"
        not in cluster.json("-n", namespace_name, "get", "deployment", "web")["spec"]["template"]["spec"][
            "containers"
        ][0]
    )
    assert k("rollout", "history", "deployment/web").split("\n")[2:4] == [
        "2         <none>",
        "3         <none>",
    ]


def test_paused_deployment_scales_but_rolls_out_only_after_resume(cluster, namespace_name, k):
    k("apply", "-f", "-", stdin=WEB)
    eventually(lambda: k("get", "rs", "-o", "name"), "the Deployment has its first ReplicaSet")
    k("rollout", "pause", "deployment/web")
    k("set", "env", "deployment/web", "V=2")
    k("scale", "deployment", "web", "--replicas=1")
    eventually(lambda: available(cluster, namespace_name) == 1, "the paused Deployment is scaled down")
    assert len(cluster.json("-n", namespace_name, "get", "rs")["items"]) == 1
    k("rollout", "resume", "deployment/web")
    k("rollout", "status", "deployment/web", "--timeout=60s")
    assert len(cluster.json("-n", namespace_name, "get", "rs")["items"]) == 2


def test_deployment_reports_exceeded_progress_deadline(cluster, namespace_name, k):
    k("apply", "-f", "-", stdin=WEB)
    k("rollout", "status", "deployment/web", "--timeout=60s")
    k("patch", "deployment", "web", "-p", '{"spec":{"progressDeadlineSeconds":3}}')
    k("set", "image", "deployment/web", "c=localhost/no-such-image:1")
    output = k("rollout", "status", "deployment/web", "--timeout=60s", check=False)
    assert "exceeded its progress deadline" in output
    assert available(cluster, namespace_name) >= 2
