"""Tests on a real cluster how ReplicationControllers adopt, replace and orphan pods."""

import pytest

from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

SET = f"""
apiVersion: v1
kind: ReplicationController
metadata: {{name: set}}
spec:
  replicas: 2
  selector: {{app: set}}
  template:
    metadata: {{labels: {{app: set}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{{name: c, image: "{IMAGE}", command: [sleep, "3600"]}}]
"""
KIND = "ReplicationController"


def pods(cluster, namespace_name):
    items = cluster.json("-n", namespace_name, "get", "pods", "-l", "app=set")["items"]
    return {pod["metadata"]["name"] for pod in items if "deletionTimestamp" not in pod["metadata"]}


def test_replication_controller_adopts_matching_pod_and_releases_relabeled_pod(cluster, namespace_name, k):
    k("run", "orphan", f"--image={IMAGE}", "--labels=app=set", "--", *IDLE_COMMAND)
    k("apply", "-f", "-", stdin=SET)
    eventually(lambda: len(pods(cluster, namespace_name)) == 2, "there are two pods in total")
    (owner,) = cluster.json("-n", namespace_name, "get", "pod", "orphan")["metadata"]["ownerReferences"]
    assert (owner["kind"], owner["name"], owner["controller"]) == (KIND, "set", True)
    k("label", "pod", "orphan", "app=other", "--overwrite")
    eventually(lambda: len(pods(cluster, namespace_name)) == 2, "a new pod replaces the released one")
    assert "ownerReferences" not in cluster.json("-n", namespace_name, "get", "pod", "orphan")["metadata"]


def test_replication_controller_replaces_deleted_pod_scales_down_and_orphans_pods(cluster, namespace_name, k):
    k("apply", "-f", "-", stdin=SET)
    k("wait", "--for=jsonpath={.status.readyReplicas}=2", f"{KIND}/set", "--timeout=60s")
    first = pods(cluster, namespace_name)
    k("delete", "pod", min(first), "--wait=true")
    eventually(
        lambda: len(pods(cluster, namespace_name)) == 2 and pods(cluster, namespace_name) != first,
        "the deleted pod is replaced",
    )
    k("scale", f"{KIND}/set", "--replicas=1")
    eventually(lambda: len(pods(cluster, namespace_name)) == 1, "only one pod is left")
    k("delete", f"{KIND}/set", "--cascade=orphan")
    (left,) = pods(cluster, namespace_name)
    eventually(
        lambda: "ownerReferences" not in cluster.json("-n", namespace_name, "get", "pod", left)["metadata"],
        "the pod has no owner",
    )
