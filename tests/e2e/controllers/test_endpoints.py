"""Tests on a real cluster that EndpointSlices and Endpoints follow pod readiness."""

import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

WEB = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: c
        image: {IMAGE}
        command: [sh, -c, "touch /tmp/ready; trap exit TERM; sleep 3600 & wait"]
        readinessProbe: {{exec: {{command: [cat, /tmp/ready]}}, periodSeconds: 1, failureThreshold: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080}}]}}
"""


def addresses(cluster, namespace_name):
    """Return the ready addresses according to the EndpointSlices, and according to the Endpoints."""
    slices = cluster.items(
        discovery.ENDPOINT_SLICES, namespace=namespace_name, labels="kubernetes.io/service-name=web"
    )
    new = {
        e["addresses"][0] for s in slices for e in s.get("endpoints") or () if e["conditions"].get("ready")
    }
    found = cluster.get(core.ENDPOINTS, "web", namespace=namespace_name)
    old = {a["ip"] for subset in found.get("subsets") or () for a in subset.get("addresses") or ()}
    return new, old


def test_endpoints_exclude_pod_while_it_is_not_ready(cluster, namespace_name, k):
    k.create(WEB)
    k.wait_for_rollout(apps.DEPLOYMENTS, "web")
    pods = {
        p["metadata"]["name"]: p["status"]["podIP"]
        for p in cluster.items(core.PODS, namespace=namespace_name)
    }
    eventually(
        lambda: addresses(cluster, namespace_name) == (set(pods.values()),) * 2,
        "both pods are ready endpoints",
    )
    name, address = min(pods.items())
    k("exec", name, "--", "rm", "/tmp/ready")
    eventually(
        lambda: addresses(cluster, namespace_name) == (set(pods.values()) - {address},) * 2,
        "the unready pod is excluded",
    )
    k("exec", name, "--", "touch", "/tmp/ready")
    eventually(
        lambda: addresses(cluster, namespace_name) == (set(pods.values()),) * 2,
        "both pods are ready endpoints again",
    )
    k("delete", "svc", "web")
    eventually(
        lambda: k("get", "endpointslices,endpoints", "-o", "name") == "",
        "the EndpointSlices and Endpoints are deleted",
    )
