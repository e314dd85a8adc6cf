"""Tests a HorizontalPodAutoscaler with real CPU load, measured on the node."""

import re

import pytest

from edgekube.api.kinds import apps_v1 as apps
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

BUSY = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: busy}}
spec:
  selector: {{matchLabels: {{app: busy}}}}
  template:
    metadata: {{labels: {{app: busy}}}}
    spec:
      containers:
      - name: main
        image: {IMAGE}
        command: [sh, -c, "trap exit TERM; while :; do :; done"]
        resources: {{requests: {{cpu: 10m}}, limits: {{cpu: 30m}}}}
"""


@pytest.mark.long
def test_autoscaler_scales_up_deployment_under_cpu_load(cluster, namespace_name, k):
    k.create(BUSY)
    k.wait_for_rollout(apps.DEPLOYMENTS, "busy")
    k("autoscale", "deployment", "busy", "--min=1", "--max=2", "--cpu=50%")
    eventually(
        lambda: cluster.get(apps.DEPLOYMENTS, "busy", namespace=namespace_name)["spec"]["replicas"] == 2,
        "the Deployment is scaled to two replicas",
        seconds=120,
        interval=2,
    )
    eventually(lambda: "SuccessfulRescale" in k.event_reasons(), "there is a SuccessfulRescale event")
    eventually(
        lambda: re.search(r"busy-\S+ +\d+m", k("top", "pod", "-l", "app=busy", check=False)),
        "kubectl top shows the pod's CPU usage",
    )
