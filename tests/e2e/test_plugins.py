"""Runs a CSI driver, a DRA driver and a device plugin as pods that use the kubelet's sockets."""

import pytest

from tests.support.e2e.manifests import IDLE_COMMAND, claimed_volume, plugin, sleeper, volume_user
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

DRIVER = """
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: nas.example.com}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral]}
---
{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: sesame}}
"""


def test_csi_volume_is_attached_mounted_and_detached(cluster, namespace_name, k):
    def attachments():
        return cluster.api.json("GET", "/apis/storage.k8s.io/v1/volumeattachments")["items"]

    cluster.inside("sh", "-c", "mkdir /var/log/nas; echo film > /var/log/nas/a")
    csi = "csi: {driver: nas.example.com, volumeAttributes: {folder: /var/log/nas}"
    parts = (
        DRIVER,
        plugin("csi", "nas.example.com"),
        claimed_volume(
            "nas",
            f"{csi}, volumeHandle: films, nodeStageSecretRef: {{name: login, namespace: {namespace_name}}}}}",
        ),
        volume_user("claim", "persistentVolumeClaim: {claimName: nas}"),
        volume_user("inline", csi + "}"),
    )
    k.create("---".join(parts))
    k.wait_for_pod("inline")
    eventually(
        lambda: "ContainerCreating" in k("get", "pod", "claim"), "the pod is waiting for the attachment"
    )
    # Act as the external-attacher.
    (attachment,) = eventually(attachments, "a VolumeAttachment exists")
    attached = '{"status": {"attached": true, "attachmentMetadata": {"lun": "7"}}}'
    k(
        "patch",
        "volumeattachment",
        attachment["metadata"]["name"],
        "--subresource=status",
        "--type=merge",
        "-p",
        attached,
    )
    k.wait_for_pod("claim")
    assert k("exec", "claim", "--", "sh", "-c", "cat /data/a; touch /data/b") == "film\n"
    (driver,) = cluster.api.json("GET", "/apis/storage.k8s.io/v1/csinodes/edge1")["spec"]["drivers"]
    assert (driver["nodeID"], driver["topologyKeys"]) == ("nas-client-1", ["nas.example.com/room"])

    # Act as the external-resizer.
    k("patch", "pv/nas", "-p", '{"spec": {"capacity": {"storage": "2Gi"}}}')
    pending = '{"status": {"conditions": [{"type": "FileSystemResizePending", "status": "True"}]}}'
    k("patch", "pvc/nas", "--subresource=status", "--type=merge", "-p", pending)
    eventually(
        lambda: k("get", "pvc/nas", "-o", "jsonpath={.status.capacity.storage}{.status.conditions}") == "2Gi",
        "the claim is expanded",
    )

    k("delete", "pod/claim", "pod/inline")
    eventually(lambda: not attachments(), "the VolumeAttachment is deleted")
    calls = k("logs", "plugin")
    for expected in (
        "'password': 'sesame'",
        "'lun': '7'",
        "pod.name': 'claim'",
        "ephemeral': 'true'",
        "NodeUnstageVolume",
        "required_bytes=2147483648",
    ):
        assert expected in calls
    leftovers = "ls /var/log/nas; find /var/lib/kubelet/pods -name 'kubernetes.io~csi'"
    assert cluster.inside("sh", "-c", leftovers).stdout == "a\nb\n"
    k("delete", "pv/nas", "csidriver/nas.example.com", "--wait=false")


def test_device_plugin_allocates_device_to_pod(cluster, k):
    consumer = sleeper(
        "zigbee", command=IDLE_COMMAND[2], extra="    resources: {limits: {example.com/stick: 1}}\n"
    )
    k.create(f"{plugin('devices', 'example.com/stick')}---{consumer}")
    k.wait_for_pod("zigbee")
    assert k("exec", "zigbee", "--", "sh", "-c", "echo $STICK; head -c2 /dev/stick") == "zero\n\0\0"
    status = cluster.api.json("GET", "/api/v1/nodes/edge1")["status"]
    assert [status[part]["example.com/stick"] for part in ("capacity", "allocatable")] == ["3", "2"]


NPU = """
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: npu},
 spec: {selectors: [{cel: {expression: 'device.driver == "npu.example.com"'}}]}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: npu},
 spec: {driver: npu.example.com, nodeName: edge1, pool: {name: pool, generation: 1, resourceSliceCount: 1}, devices: [{name: npu}]}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: mine},
 spec: {devices: {requests: [{name: a, firstAvailable: [{name: first, deviceClassName: npu}]}]}}}
"""  # noqa: E501


def test_dra_driver_prepares_and_cleans_up_claim_for_pod(cluster, k):
    extra = """    resources: {claims: [{name: npu, request: a}]}
  resourceClaims: [{name: npu, resourceClaimName: mine}]
  securityContext: {runAsUser: 7, runAsGroup: 8, supplementalGroups: [9]}
"""
    parts = (NPU, plugin("dra", "npu.example.com"), sleeper("vision", command=IDLE_COMMAND[2], extra=extra))
    k.create("---".join(parts))
    k.wait_for_pod("vision")
    assert k("exec", "vision", "--", "sh", "-c", "echo $CLAIM; ls /dev/npu") == "mine\n/dev/npu\n"
    user = k("get", "pod/vision", "-o", "jsonpath={.status.containerStatuses[0].user.linux}")
    assert user == '{"gid":8,"supplementalGroups":[8,9],"uid":7}'
    k("delete", "pod/vision", "resourceslice/npu", "deviceclass/npu")
    assert not cluster.inside("ls", "/var/run/cdi").stdout
