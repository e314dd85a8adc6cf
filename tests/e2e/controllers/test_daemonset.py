"""Tests the DaemonSet controller on a real cluster."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

DAEMONS = f"""
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: ds}}
spec:
  selector: {{matchLabels: {{app: ds}}}}
  template:
    metadata: {{labels: {{app: ds}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: c, image: "{IMAGE}", command: [sleep, "3600"]}}]
"""


def test_daemonset_replaces_deleted_pod_and_rolls_out_updates(cluster, namespace_name, k):
    k.create(DAEMONS)
    k("rollout", "status", "ds/ds", "--timeout=90s", timeout=100)
    (pod,) = cluster.items(core.PODS, namespace=namespace_name, labels="app=ds")
    assert pod["spec"]["nodeName"] == "edge1"
    k("delete", "pod", pod["metadata"]["name"], "--wait=true")
    k("rollout", "status", "ds/ds", "--timeout=60s")
    k("set", "env", "ds/ds", "A=1")
    k("rollout", "status", "ds/ds", "--timeout=60s")
    (newer,) = cluster.json(
        "-n", namespace_name, "get", "pods", "-l", "app=ds", "--field-selector=status.phase=Running"
    )["items"]
    assert newer["spec"]["containers"][0]["env"] == [{"name": "A", "value": "1"}]
    assert k("rollout", "history", "ds/ds").count("<none>") == 2
