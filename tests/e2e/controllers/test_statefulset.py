"""Tests the identity and storage of StatefulSet pods on a real cluster."""

import re

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

DATABASE = f"""
apiVersion: v1
kind: Service
metadata: {{name: db}}
spec: {{clusterIP: None, selector: {{app: db}}, ports: [{{port: 80}}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  serviceName: db
  replicas: 2
  selector: {{matchLabels: {{app: db}}}}
  template:
    metadata: {{labels: {{app: db}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: c
        image: {IMAGE}
        command: [sh, -c, "hostname >> /data/who; exec sleep 3600"]
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Mi}}}}}}
"""


def test_statefulset_pod_keeps_name_and_data_when_recreated(cluster, namespace_name, k):
    k.create(DATABASE)
    k("rollout", "status", "sts/db", "--timeout=90s", timeout=100)
    assert re.search(r"data-db-0 +Bound +pvc-\S+ +10Mi +RWO +local-path", k("get", "pvc"))
    k.delete(core.PODS, "db-1")
    k("wait", "--for=create", "pod/db-1", "--timeout=60s")
    k.wait_for_pod("db-1")
    assert k("exec", "db-1", "--", "cat", "/data/who").split() == ["db-1", "db-1"]
    assert k("exec", "db-0", "--", "cat", "/data/who").split() == ["db-0"]
    k("delete", "sts", "db")
    k("delete", "pvc", "data-db-0", "data-db-1", "--wait=true")

    def removed():
        left = cluster.kubectl("get", "pv", "-o", "name")
        return namespace_name not in cluster.kubectl("get", "pv") and "pvc-" not in left

    eventually(removed, "the volumes are deleted")
    storage = cluster.options.data_dir / "agent" / "storage"
    assert not [path for path in storage.iterdir() if f"_{namespace_name}_" in path.name]
