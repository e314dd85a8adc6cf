"""Tests the provisioning, binding and reclaiming of persistent volumes on a real cluster."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def claim(name, storage_class="local-path", mode="ReadWriteOnce"):
    return f"""
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{storageClassName: {storage_class}, accessModes: [{mode}], resources: {{requests: {{storage: 1Mi}}}}}}
"""


def consumer_pod(name):
    return f"""
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: c, image: "{IMAGE}", command: [sh, -c, "echo {name} >> /data/x; sleep 3600"], volumeMounts: [{{name: d, mountPath: /data}}]}}]
  volumes: [{{name: d, persistentVolumeClaim: {{claimName: data}}}}]
"""  # noqa: E501


def test_pvc_binds_on_first_use_expands_and_is_protected_while_in_use(cluster, namespace_name, k):
    k.create(claim("data"))
    eventually(
        lambda: "WaitForFirstConsumer" in k.event_reasons(), "the claim is waiting for its first consumer"
    )
    assert k.get(core.PERSISTENT_VOLUME_CLAIMS, "data")["status"]["phase"] == "Pending"
    k.create(consumer_pod("one"))
    k.wait_for_pod("one")
    k("patch", "pvc", "data", "-p", '{"spec":{"resources":{"requests":{"storage":"5Mi"}}}}')
    k("wait", "--for=jsonpath={.status.capacity.storage}=5Mi", "pvc/data", "--timeout=20s")
    k("delete", "pvc", "data", "--wait=false")
    assert (
        k("get", "pvc", "data", "-o", "jsonpath={.status.phase} {.metadata.finalizers}")
        == 'Bound ["kubernetes.io/pvc-protection"]'
    )
    volume = k.get(core.PERSISTENT_VOLUME_CLAIMS, "data")["spec"]["volumeName"]
    k.delete(core.PODS, "one")
    eventually(
        lambda: volume not in {each["metadata"]["name"] for each in cluster.items(core.PERSISTENT_VOLUMES)},
        "the volume is reclaimed",
    )


def test_retained_volume_keeps_data_for_next_claim(cluster, namespace_name, k):
    k.create(claim("data") + "---" + consumer_pod("one"))
    k.wait_for_pod("one")
    volume = k.get(core.PERSISTENT_VOLUME_CLAIMS, "data")["spec"]["volumeName"]
    cluster.patch(core.PERSISTENT_VOLUMES, volume, spec={"persistentVolumeReclaimPolicy": "Retain"})
    k("delete", "pod/one", "pvc/data", "--wait=true")
    eventually(
        lambda: cluster.get(core.PERSISTENT_VOLUMES, volume)["status"]["phase"] == "Released",
        "the volume is Released",
    )
    cluster.kubectl("patch", "pv", volume, "--type=json", "-p", '[{"op":"remove","path":"/spec/claimRef"}]')
    eventually(
        lambda: cluster.get(core.PERSISTENT_VOLUMES, volume)["status"]["phase"] == "Available",
        "the volume is Available",
    )
    k(
        "apply",
        "-f",
        "-",
        stdin=claim("data").replace("resources", f"volumeName: {volume}, resources")
        + "---"
        + consumer_pod("two"),
    )
    k.wait_for_pod("two")
    assert k("exec", "two", "--", "cat", "/data/x").split() == ["one", "two"]
    cluster.patch(core.PERSISTENT_VOLUMES, volume, spec={"persistentVolumeReclaimPolicy": "Delete"})
    k("delete", "pod/two", "pvc/data", "--wait=true")
    eventually(
        lambda: volume not in {each["metadata"]["name"] for each in cluster.items(core.PERSISTENT_VOLUMES)},
        "the volume is reclaimed",
    )
