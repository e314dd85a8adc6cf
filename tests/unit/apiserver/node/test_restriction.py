"""Tests of each admission check on the writes of the node `pi`, without the authorizer in front of it."""

from ipaddress import ip_network

import pytest

from edgekube.api.edge import budgets
from edgekube.api.errors import Forbidden
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.kinds.core_v1 import EVENTS, NODES, PERSISTENT_VOLUME_CLAIMS, PODS
from edgekube.api.kinds.storage_v1 import CSI_NODES
from edgekube.apiserver.base.admission import AdmissionChain, Attributes
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.node.restriction import MirrorPodLabels, NodeRestriction
from edgekube.lib import pki
from tests.support.controllers.certificates import pkcs10
from tests.support.fixed_objects import FixedObjects, changed, named

NODE = named("pi", spec={"podCIDRs": ["10.42.1.0/24"], "unschedulable": True})
POD = named("web", "a", spec={"containers": [], "nodeName": "pi"})
FOREIGN_POD = named("foreign", "a", spec={"nodeName": "other"})
OWNER = {"apiVersion": "v1", "kind": "Node", "name": "pi", "uid": "uid-pi", "controller": True}
MIRROR = changed(
    POD,
    {
        "metadata.name": "web-pi",
        "metadata.annotations.kubernetes.io/config.mirror": "1",
        "metadata.ownerReferences": [OWNER],
    },
)
EVENT = named("e", "a", involvedObject={"kind": "Pod", "namespace": "a", "name": "web"})
SERVER_ANNOTATIONS = (
    "node-key",
    "board-serial",
    "node-token",
    "certificate-expiry",
    "connection",
    "mqtt-reboot-time",
    "mqtt-pending",
)
RESERVED_LABELS = (
    "kubernetes.io/hostname",
    "node-restriction.kubernetes.io/a",
    "node-role.kubernetes.io/master",
    "k8s.io/a",
)


async def refusal(verb, resource, obj, *, old=None, subresource=""):
    """Return why the write is refused, or "" if it is admitted."""
    objects = FixedObjects((NODES, NODE), (PODS, POD), (PODS, FOREIGN_POD))
    chain = AdmissionChain(
        [NodeRestriction(objects, lambda: [ip_network("10.43.0.0/16"), ip_network("fd43::/112")])]
    )
    target = RequestTarget(resource, obj["metadata"]["namespace"], obj["metadata"]["name"], subresource)
    try:
        await chain.review(Attributes(verb=verb, target=target, obj=obj, old=old, user=node_user("pi")))
    except Forbidden as error:
        return str(error)
    return ""


def addresses(address, count=1):
    return [{"type": "InternalIP", "address": address}] * count


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"metadata.name": "other"}, "modify node"),
        *(({f"metadata.labels.{name}": "x"}, name) for name in RESERVED_LABELS),
        *(({f"metadata.annotations.edgekube.io/{name}": "x"}, "annotation") for name in SERVER_ANNOTATIONS),
        *(({f"metadata.annotations.{name}": "x"}, name) for name in budgets.PARSERS),
        ({"metadata.finalizers": ["x"]}, "finalizers"),
        ({"metadata.ownerReferences": [OWNER]}, "ownerReferences"),
        ({"spec.taints": [{"key": "x"}]}, "taints"),
        ({"spec.podCIDR": "10.42.2.0/24"}, "podCIDR"),
        ({"spec.podCIDRs": ["10.42.2.0/24"]}, "podCIDRs"),
        ({"spec.providerID": "x"}, "providerID"),
        ({"spec.unschedulable": False}, "uncordon"),
        ({"status.addresses": addresses("10.43.0.1")}, "ServiceCIDR"),
        ({"status.addresses": addresses("router")}, "cannot have the address"),
        ({"status.addresses": addresses("192.0.2.1", 33)}, "at most 32"),
        ({"status.phase": "x" * 140_000}, "bytes of status"),
    ],
)
async def test_protected_parts_of_its_node(changes, reason):
    allowed = changed(NODE, {"metadata.labels.room": "hall", "status.addresses": addresses("192.0.2.1")})
    assert not await refusal("update", NODES, allowed, old=NODE)
    assert reason in await refusal("update", NODES, changed(allowed, changes), old=NODE)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"metadata.annotations": {}}, "only create mirror pods"),
        ({"metadata.name": "web-0"}, "names end in"),
        ({"spec.nodeName": "other"}, "spec.nodeName"),
        ({"spec.serviceAccountName": "admin"}, "service account"),
        ({"spec.resourceClaims": [{"name": "x"}]}, "resource claims"),
        ({"spec.imagePullSecrets": [{"name": "x"}]}, "secrets"),
        ({"spec.volumes": [{"name": "v", "configMap": {"name": "x"}}]}, "configmaps"),
        (
            {"spec.volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "x"}}]},
            "persistentvolumeclaims",
        ),
        (
            {
                "spec.volumes": [
                    {
                        "name": "v",
                        "projected": {
                            "sources": [{"podCertificate": {"keyType": "ED25519", "signerName": "x"}}]
                        },
                    }
                ]
            },
            "signers",
        ),
        (
            {
                "spec.volumes": [
                    {
                        "name": "v",
                        "projected": {"sources": [{"clusterTrustBundle": {"path": "p", "signerName": "x"}}]},
                    }
                ]
            },
            "signers",
        ),
        (
            {
                "spec.volumes": [
                    {
                        "name": "v",
                        "projected": {"sources": [{"clusterTrustBundle": {"path": "p", "name": "x"}}]},
                    }
                ]
            },
            "bundles",
        ),
        ({"spec.affinity": {"podAntiAffinity": {}}}, "affinity"),
        ({"spec.hostname": "x" * 140_000}, "bytes per object"),
        ({"metadata.ownerReferences": [OWNER, OWNER]}, "owner reference"),
        *(
            ({"metadata.ownerReferences": [OWNER | {field: ""}]}, "owner reference")
            for field in ("apiVersion", "kind", "name", "uid")
        ),
        ({"metadata.ownerReferences": [OWNER | {"controller": False}]}, "owner reference"),
        ({"metadata.ownerReferences": [OWNER | {"blockOwnerDeletion": True}]}, "owner reference"),
    ],
)
async def test_mirror_pod_gives_the_node_no_new_rights(changes, reason):
    assert not await refusal("create", PODS, MIRROR)
    assert reason in await refusal("create", PODS, changed(MIRROR, changes))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"metadata.labels.app": "db"}, "labels"),
        ({"metadata.annotations.a": "b"}, "annotations"),
        ({"status.resourceClaimStatuses": [{"name": "x"}]}, "resourceClaimStatuses"),
        ({"status.extendedResourceClaimStatus": {"resourceClaimName": "x"}}, "extendedResourceClaimStatus"),
        ({"status.conditions": [{"type": "edgekube.io/NodeOffline"}]}, "NodeOffline"),
        ({"status.podIP": "10.42.2.1"}, "outside its pod CIDRs"),
        ({"status.podIP": "010.42.1.1"}, "outside its pod CIDRs"),
        ({"status.podIPs": [{"ip": "10.42.2.1"}]}, "outside its pod CIDRs"),
    ],
)
async def test_protected_parts_of_a_pod_status(changes, reason):
    allowed = changed(POD, {"status.podIP": "10.42.1.1"})
    assert not await refusal("update", PODS, allowed, old=POD, subresource="status")
    assert reason in await refusal("update", PODS, changed(allowed, changes), old=POD, subresource="status")


@pytest.mark.parametrize(
    ("verb", "subresource"), [("update", "status"), ("delete", ""), ("create", "eviction")]
)
async def test_node_changes_only_its_own_pods(verb, subresource):
    assert not await refusal(verb, PODS, POD, old=POD, subresource=subresource)
    claimed = changed(FOREIGN_POD, {"spec.nodeName": "pi"})
    assert "set to itself" in await refusal(verb, PODS, claimed, old=FOREIGN_POD, subresource=subresource)


@pytest.mark.parametrize(
    ("verb", "resource", "obj", "reason"),
    [
        ("update", PODS, POD, "only update pod status"),
        ("delete", NODES, NODE, "delete node"),
        ("update", PERSISTENT_VOLUME_CLAIMS, named("data", "a"), "only update PVC status"),
    ],
)
async def test_node_writes_only_the_status(verb, resource, obj, reason):
    assert not await refusal("update", resource, obj, old=obj, subresource="status")
    assert reason in await refusal(verb, resource, obj, old=obj)


@pytest.mark.parametrize("path", ["status.phase", "spec.volumeName", "metadata.labels.a"])
async def test_node_changes_only_the_size_of_a_claim(path):
    old = named("data", "a")
    new = changed(old, {"status.capacity.storage": "2Gi"})
    assert not await refusal("update", PERSISTENT_VOLUME_CLAIMS, new, old=old, subresource="status")
    new = changed(new, {path: "x"})
    assert "resizing" in await refusal("update", PERSISTENT_VOLUME_CLAIMS, new, old=old, subresource="status")


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "foreign"},
        {"name": "missing"},
        {"kind": "Service"},
        {"kind": "Node"},
        {"kind": "Service", "name": "pi"},
        {"kind": "Node", "name": "pi", "namespace": "b"},
    ],
)
async def test_node_neither_writes_nor_takes_over_an_event_about_a_foreign_object(changes):
    foreign = EVENT | {"involvedObject": EVENT["involvedObject"] | changes}
    assert not await refusal("update", EVENTS, EVENT, old=EVENT)
    assert "only write events" in await refusal("create", EVENTS, foreign)
    assert "only write events" in await refusal("update", EVENTS, EVENT, old=foreign)


async def test_node_creates_only_its_own_lease_and_csi_node():
    for resource, namespace in ((LEASES, "kube-node-lease"), (CSI_NODES, "")):
        assert not await refusal("create", resource, named("pi", namespace))
        assert "same name" in await refusal("create", resource, named("other", namespace))
        assert "per object" in await refusal("create", resource, named("pi", namespace, extra="x" * 140_000))
    assert "system namespace" in await refusal("create", LEASES, named("pi", "kube-system"))


@pytest.mark.parametrize(
    "signer",
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving", "edgekube.io/board"],
)
async def test_node_requests_certificates_only_for_its_own_name(signer):
    def request(node):
        return named(
            "r", spec={"signerName": signer, "request": pkcs10(pki.Subject(name=f"system:node:{node}"))}
        )

    assert not await refusal("create", CERTIFICATE_SIGNING_REQUESTS, request("pi"))
    assert "its own name" in await refusal("create", CERTIFICATE_SIGNING_REQUESTS, request("other"))
    malformed = changed(request("pi"), {"spec.request": "AAAA"})
    assert "its own name" in await refusal("create", CERTIFICATE_SIGNING_REQUESTS, malformed)


@pytest.mark.parametrize(
    "path", ["metadata.labels.node-restriction.kubernetes.io/a", "metadata.annotations.edgekube.io/node-key"]
)
async def test_node_keeps_but_cannot_remove_a_protected_value(path):
    old = changed(NODE, {path: "x"})
    assert not await refusal("update", NODES, old, old=old)
    assert "not allowed to modify" in await refusal("update", NODES, NODE, old=old)


@pytest.mark.parametrize(
    ("user", "namespace", "kept"),
    [
        (node_user("pi"), "a", set()),
        (node_user("pi"), "kube-system", {"k8s-app"}),
        (User("ann"), "a", {"app", "k8s-app"}),
    ],
)
async def test_node_cannot_give_a_mirror_pod_the_labels_of_a_workload(user, namespace, kept):
    pod = changed(MIRROR, {"metadata.labels": {"app": "db", "k8s-app": "kube-dns"}})
    await MirrorPodLabels().admit(
        Attributes(verb="create", target=RequestTarget(PODS, namespace), obj=pod, user=user)
    )
    assert set(pod["metadata"].get("labels", ())) == kept


@pytest.mark.parametrize(
    ("resource", "old", "changes"),
    [
        (PODS, POD, {"status.message": "x" * 140_000}),
        (PODS, changed(POD, {"status.podIP": "10.42.2.1"}), {"status.phase": "Failed"}),
        (NODES, NODE, {"metadata.labels.kubernetes.io/hostname": "pi"}),
        (NODES, changed(NODE, {"metadata.labels.kubernetes.io/hostname": "x"}), {"status.phase": "Running"}),
        (PERSISTENT_VOLUME_CLAIMS, named("data", "a"), {"metadata.managedFields": [{"manager": "pi"}]}),
    ],
    ids=["long messages", "IP of a former CIDR", "own hostname", "hostname from the owner", "field manager"],
)
async def test_legitimate_status_update_is_admitted(resource, old, changes):
    assert not await refusal("update", resource, changed(old, changes), old=old, subresource="status")


async def test_node_deletes_its_pod_even_if_the_pod_has_a_finalizer():
    assert not await refusal("delete", PODS, changed(POD, {"metadata.finalizers": ["x"]}))


async def test_node_writes_an_event_about_itself():
    assert not await refusal("create", EVENTS, EVENT | {"involvedObject": {"kind": "Node", "name": "pi"}})
