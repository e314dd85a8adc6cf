"""Tests pod preemption on a real cluster."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_high_priority_pod_preempts_low_priority_pod(cluster, namespace_name, k):
    node = cluster.get(core.NODES, "edge1")
    cpus = node["status"]["allocatable"]["cpu"]
    half = f"{int(float(cpus.rstrip('m')) * (1 if cpus.endswith('m') else 1000) * 0.6)}m"
    for name, value in (("low", 1), ("high", 1000)):
        cluster.kubectl("create", "priorityclass", f"{namespace_name}-{name}", f"--value={value}")

    def pod(name, priority):
        return f"""
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  priorityClassName: {namespace_name}-{priority}
  terminationGracePeriodSeconds: 1
  containers: [{{name: c, image: "{IMAGE}", command: [sleep, "3600"], resources: {{requests: {{cpu: {half}}}}}}}]
"""  # noqa: E501

    try:
        k.create(pod("first", "low"))
        k.wait_for_pod("first")
        k.create(pod("second", "high"))
        k.wait_for_pod("second")
        assert "first" not in k("get", "pods", "-o", "name")
        eventually(lambda: "Preempted" in k.event_reasons(), "there is a Preempted event")
    finally:
        cluster.kubectl("delete", "priorityclass", f"{namespace_name}-low", f"{namespace_name}-high")
