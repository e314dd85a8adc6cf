"""Tests that a node can read only what its pods need and write only its own objects."""

import asyncio
import base64

import msgspec
import pytest

from edgekube.api.edge.offline_policy import NODE_OFFLINE
from edgekube.api.helpers import node_labels as labels
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.types import core_v1
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.pod_references import pod_references
from edgekube.apiserver.node.quota import MAX_CERTIFICATE_REQUESTS, MAX_MIRROR_PODS
from edgekube.apiserver.registry.registry import ConflictRetry
from edgekube.apiserver.store.base import RevisionMismatch
from edgekube.lib import pki

GROUPS = ("system:nodes", "system:authenticated")
NODE_ONE, NODE_TWO = (User(f"system:node:{name}", GROUPS) for name in ("one", "two"))
CORE = "/api/v1/namespaces/default"
CSRS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


@pytest.fixture
async def web_pod(api, pod, account):
    """Create two nodes and a pod on node "one" that uses a Secret, a ConfigMap and a bound claim."""
    for name in ("wanted", "other", "mounting"):
        await api.post(f"{CORE}/secrets", {"metadata": {"name": name}})
    await api.post(f"{CORE}/configmaps", {"metadata": {"name": "wanted"}})
    csi = {
        "driver": "d",
        "volumeHandle": "h",
        "nodeStageSecretRef": {"name": "mounting", "namespace": "default"},
        "controllerPublishSecretRef": {"name": "other", "namespace": "default"},
    }
    volume = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": csi}
    volume["claimRef"] = {"namespace": "default", "name": "data"}
    await api.post("/api/v1/persistentvolumes", {"metadata": {"name": "pv"}, "spec": volume})
    claim = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
        "volumeName": "pv",
    }
    await api.post(f"{CORE}/persistentvolumeclaims", {"metadata": {"name": "data"}, "spec": claim})
    volumes = [
        {"name": "s", "secret": {"secretName": "wanted"}},
        {"name": "c", "projected": {"sources": [{"configMap": {"name": "wanted"}}]}},
        {"name": "d", "persistentVolumeClaim": {"claimName": "data"}},
    ]
    manifest = await api.post(f"{CORE}/pods", pod("web", nodeName="one", volumes=volumes))
    for name in ("one", "two"):
        await api.post("/api/v1/nodes", {"metadata": {"name": name}})
    for path in (f"{CORE}/pods", "/api/v1/persistentvolumes", f"{CORE}/persistentvolumeclaims"):
        await api.get(path)  # Wait until the caches contain the new objects.
    return manifest


@pytest.mark.parametrize(
    "path",
    [
        "/secrets/wanted",
        "/secrets/mounting",
        "/configmaps/wanted",
        "/persistentvolumeclaims/data",
        "/pods/web",
        "/serviceaccounts/default",
    ],
)
async def test_only_the_node_of_a_pod_can_read_the_objects_that_the_pod_uses(api, web_pod, path):
    await api.get(CORE + path, user=NODE_ONE)
    await api.get(CORE + path, code=403, user=NODE_TWO)


async def test_node_can_read_persistent_volume_only_while_one_of_its_pods_claims_it(api, web_pod):
    await api.get("/api/v1/persistentvolumes/pv", user=NODE_ONE)
    await api.get("/api/v1/persistentvolumes/pv", code=403, user=NODE_TWO)
    await api.patch("/api/v1/persistentvolumes/pv", {"spec": {"claimRef": {"namespace": "theirs"}}})
    await api.get("/api/v1/persistentvolumes")
    for path in ("/api/v1/persistentvolumes/pv", f"{CORE}/secrets/mounting"):
        await api.get(path, code=403, user=NODE_ONE)


@pytest.mark.parametrize(
    "path",
    [
        f"{CORE}/secrets",
        f"{CORE}/secrets/other",
        "/api/v1/secrets",
        "/api/v1/pods",
        "/api/v1/nodes",
        "/api/v1/nodes/two",
        "/api/v1/pods?fieldSelector=spec.nodeName=two",
        "/api/v1/pods?fieldSelector=spec.nodeName!=two",
    ],
)
async def test_node_cannot_read_unrelated_secrets_pods_or_nodes(api, web_pod, path):
    await api.get(path, code=403, user=NODE_ONE)


@pytest.mark.parametrize(
    "path",
    [
        "/api/v1/pods?fieldSelector=spec.nodeName=one",
        "/api/v1/nodes?fieldSelector=metadata.name=one",
        "/api/v1/nodes/one",
        "/api/v1/services",
        "/apis/node.k8s.io/v1/runtimeclasses",
    ],
)
async def test_node_can_read_its_own_pods_and_node_and_all_services_and_runtime_classes(api, web_pod, path):
    await api.get(path, user=NODE_ONE)


async def test_node_loses_access_to_a_secret_when_its_pod_is_deleted(api, web_pod):
    await api.delete(f"{CORE}/pods/web", {"gracePeriodSeconds": 0})
    await api.get(f"{CORE}/pods")
    await api.get(f"{CORE}/secrets/wanted", code=403, user=NODE_ONE)


async def test_node_user_name_without_the_nodes_group_grants_no_access(api, web_pod):
    await api.get(f"{CORE}/secrets/wanted", code=403, user=User("system:node:one", ("system:authenticated",)))


async def test_node_can_update_status_and_delete_only_its_own_pods(api, web_pod):
    body = {"status": {"phase": "Running"}}
    await api.patch(f"{CORE}/pods/web/status", body, user=NODE_ONE)
    await api.patch(f"{CORE}/pods/web/status", body, code=403, user=NODE_TWO)
    await api.patch(f"{CORE}/pods/web", {"metadata": {"labels": {"a": "b"}}}, code=403, user=NODE_ONE)
    await api.delete(f"{CORE}/pods/web", code=403, user=NODE_TWO)
    await api.delete(f"{CORE}/pods/web", user=NODE_ONE)


@pytest.mark.parametrize(
    ("spec", "ip", "code"),
    [
        ({}, "10.244.1.7", 200),
        ({}, "10.244.2.7", 403),
        ({}, "8.8.8.8", 403),
        ({}, "fd00::1", 403),
        ({"hostNetwork": True}, "192.168.1.5", 200),
    ],
)
async def test_node_may_report_only_pod_ips_from_its_pod_cidr_except_for_host_network(
    api, web_pod, pod, spec, ip, code
):
    await api.post("/api/v1/nodes", {"metadata": {"name": "three"}, "spec": {"podCIDRs": ["10.244.1.0/24"]}})
    await api.post(f"{CORE}/pods", pod("own", nodeName="three", **spec))
    await api.get(f"{CORE}/pods")
    status = {"status": {"podIP": ip, "podIPs": [{"ip": ip}]}}
    user = User("system:node:three", GROUPS)
    await api.patch(f"{CORE}/pods/own/status", status, user=user, code=code)


@pytest.mark.attack("stolen board", "fills the store with mirror pods or certificate requests")
async def test_mirror_pods_that_a_node_creates_are_restricted_in_content_and_number(api, web_pod, pod):
    def mirror(name, **spec):
        manifest = pod(f"{name}-one", **{"nodeName": "one", **spec})
        manifest["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
        return manifest

    await api.post(f"{CORE}/pods", mirror("m"), user=NODE_ONE)
    remove_annotation = {"metadata": {"annotations": {"kubernetes.io/config.mirror": None}}}
    await api.patch(f"{CORE}/pods/m-one/status", remove_annotation, code=422, user=NODE_ONE)
    await api.post(f"{CORE}/pods", pod("plain", nodeName="one"), code=403, user=NODE_ONE)
    await api.post(f"{CORE}/pods", mirror("far", nodeName="two"), code=403, user=NODE_ONE)
    volume = {"name": "v", "configMap": {"name": "other"}}
    status = await api.post(f"{CORE}/pods", mirror("curious", volumes=[volume]), code=403, user=NODE_ONE)
    assert "reference configmaps" in status["message"]
    owned = mirror("owned")
    node = await api.get("/api/v1/nodes/one")
    owner = {
        "apiVersion": "v1",
        "kind": "Node",
        "name": "one",
        "uid": node["metadata"]["uid"],
        "controller": True,
    }
    owned["metadata"]["ownerReferences"] = [{**owner, "uid": "wrong"}]
    await api.post(f"{CORE}/pods", owned, code=403, user=NODE_ONE)
    owned["metadata"]["ownerReferences"] = [owner]
    await api.post(f"{CORE}/pods", owned, user=NODE_ONE)
    without_node_suffix = mirror("db")
    without_node_suffix["metadata"]["name"] = "db-0"
    all_pods = [{"labelSelector": {}, "namespaceSelector": {}, "topologyKey": "kubernetes.io/os"}]
    anti_affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": all_pods}}
    large = [{"name": "a", "image": "b", "args": ["x" * 200_000]}]
    for refused in (
        without_node_suffix,
        mirror("alone", affinity=anti_affinity),
        mirror("large", containers=large),
    ):
        await api.post(f"{CORE}/pods", refused, code=403, user=NODE_ONE)
    creates = (api.post(f"{CORE}/pods", mirror(f"m{n}"), user=NODE_ONE) for n in range(MAX_MIRROR_PODS))
    await asyncio.gather(*creates, return_exceptions=True)
    assert 3 < len((await api.get(f"{CORE}/pods"))["items"]) <= 1 + MAX_MIRROR_PODS


async def test_node_can_update_only_itself_and_not_its_taints_or_reserved_labels(api, web_pod):
    path = "/api/v1/nodes/one"
    await api.patch(
        path, {"metadata": {"labels": {"kubernetes.io/arch": "arm64", "room": "3"}}}, user=NODE_ONE
    )
    await api.patch(f"{path}/status", {"status": {"capacity": {"cpu": "4"}}}, user=NODE_ONE)
    isolated = {"metadata": {"labels": {"node-restriction.kubernetes.io/pci": "yes"}}}
    status = await api.patch(path, isolated, code=403, user=NODE_ONE)
    assert "is not allowed to modify labels: node-restriction.kubernetes.io/pci" in status["message"]
    taints = {"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}
    status = await api.patch(path, taints, code=403, user=NODE_ONE)
    assert "is not allowed to modify taints" in status["message"]
    await api.patch(path, {"spec": {"providerID": "libcloud://ec2/eu-west-1/i-1"}}, code=403, user=NODE_ONE)
    await api.patch("/api/v1/nodes/two", {"metadata": {"labels": {"a": "b"}}}, code=403, user=NODE_ONE)
    await api.patch(
        "/api/v1/nodes/two/status", {"status": {"capacity": {"cpu": "4"}}}, code=403, user=NODE_ONE
    )
    await api.delete(path, code=403, user=NODE_ONE)
    await api.post("/api/v1/nodes", {"metadata": {"name": "three"}}, code=403, user=NODE_ONE)


@pytest.mark.parametrize(
    ("path", "report", "message"),
    [
        ("", {"metadata": {"labels": {f"l{n}": "x" * 60 for n in range(3000)}}}, "bytes of metadata.labels"),
        ("", {"metadata": {"annotations": {"a": "x" * 200_000}}}, "bytes of metadata.annotations"),
        (
            "/status",
            {"status": {"conditions": [{"type": f"C{n}", "status": "True"} for n in range(9000)]}},
            "bytes of status",
        ),
        (
            "/status",
            {"status": {"addresses": [{"type": "InternalIP", "address": f"10.0.0.{n}"} for n in range(99)]}},
            "32 addresses",
        ),
    ],
    ids=["labels", "annotations", "conditions", "addresses"],
)
async def test_node_cannot_write_oversized_labels_annotations_or_status(api, web_pod, path, report, message):
    """The size is limited because Node objects are sent to all other nodes."""
    assert (
        message in (await api.patch(f"/api/v1/nodes/one{path}", report, code=403, user=NODE_ONE))["message"]
    )


async def test_node_can_access_only_its_own_lease(api, web_pod):
    def lease(name):
        return {"metadata": {"name": name}, "spec": {"holderIdentity": name}}

    await api.post(LEASES, lease("one"), user=NODE_ONE)
    await api.post(LEASES, lease("two"), code=403, user=NODE_ONE)
    await api.patch(f"{LEASES}/one", {"spec": {"leaseDurationSeconds": 9}}, user=NODE_ONE)
    await api.get(f"{LEASES}/one", code=403, user=NODE_TWO)
    await api.get(LEASES, code=403, user=NODE_ONE)
    elsewhere = LEASES.replace("kube-node-lease", "default")
    await api.post(elsewhere, lease("one"), code=403, user=NODE_ONE)


async def test_node_can_request_only_tokens_that_are_bound_to_its_own_pods(api, web_pod):
    path = f"{CORE}/serviceaccounts/default/token"

    def token_request(**reference):
        return {"spec": {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", **reference}}}

    bound = token_request(name="web", uid=web_pod["metadata"]["uid"])
    await api.post(path, bound, user=NODE_ONE)
    await api.post(path, bound, code=403, user=NODE_TWO)
    for other in ({"spec": {}}, token_request(name="web")):
        await api.post(path, other, code=403, user=NODE_ONE)


@pytest.mark.attack("stolen board", "fills the store with mirror pods or certificate requests")
async def test_node_can_create_and_read_a_limited_number_of_csrs_for_its_own_name(api, web_pod):
    def csr(name, node):
        subject = pki.Subject(name=f"system:node:{node}", organizations=("system:nodes",))
        request = base64.b64encode(pki.request(pki.new_key(), subject)).decode()
        spec = {"request": request, "signerName": "kubernetes.io/kubelet-serving"}
        usages = ["digital signature", "server auth"]
        return {"metadata": {"name": name}, "spec": {**spec, "usages": usages}}

    await api.post(CSRS, csr("a", "one"), user=NODE_ONE)
    await api.post(CSRS, csr("b", "two"), code=403, user=NODE_ONE)
    for number in range(1, MAX_CERTIFICATE_REQUESTS):
        await api.post(CSRS, csr(f"a{number}", "one"), user=NODE_ONE)
    await api.post(CSRS, csr("more", "one"), code=403, user=NODE_ONE)
    await api.post(CSRS, csr("b", "two"), user=NODE_TWO)
    await api.get(CSRS)
    for path, code in (("/a", 200), ("?fieldSelector=metadata.name=a", 200), ("/b", 403), ("", 403)):
        await api.get(CSRS + path, code=code, user=NODE_ONE)
    await api.delete(f"{CSRS}/a")
    await api.post(CSRS, csr("more", "one"), user=NODE_ONE)


@pytest.mark.parametrize(
    ("label", "allowed"),
    [
        ("room", True),
        ("example.com/room", True),
        ("kubernetes.io/hostname", True),
        ("kubernetes.io/role", False),
        ("node-role.kubernetes.io/master", False),
        ("x.node.kubernetes.io/a", True),
        ("k8s.io/a", False),
        ("a.node-restriction.kubernetes.io/b", False),
        ("notkubernetes.io/a", True),
    ],
)
def test_node_may_not_add_or_remove_reserved_labels(label, allowed):
    assert labels.forbidden_labels({label: "x"}, {}) == ([] if allowed else [label])
    assert labels.forbidden_labels({}, {label: "x"}) == ([] if allowed else [label])
    assert labels.forbidden_labels({label: "x"}, {label: "x"}) == []


def test_node_authorizer_finds_all_secrets_config_maps_pvcs_and_service_account_of_a_pod():
    ref = {"name": "k", "key": "x"}
    spec = {
        "serviceAccountName": "default",
        "imagePullSecrets": [{"name": "pull"}],
        "initContainers": [
            {"name": "i", "env": [{"name": "A", "valueFrom": {"secretKeyRef": {**ref, "name": "key"}}}]}
        ],
        "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "env"}}]}],
        "ephemeralContainers": [{"name": "e", "envFrom": [{"secretRef": {"name": "debug"}}]}],
        "volumes": [
            {"name": "scratch", "ephemeral": {}},
            {"name": "x", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "csi"}}},
        ],
    }
    found = pod_references(
        msgspec.convert({"metadata": {"name": "p", "namespace": "n"}, "spec": spec}, core_v1.Pod)
    )
    assert found == {
        ("serviceaccounts", "n", "default"),
        ("secrets", "n", "pull"),
        ("secrets", "n", "key"),
        ("secrets", "n", "debug"),
        ("secrets", "n", "csi"),
        ("configmaps", "n", "env"),
        ("persistentvolumeclaims", "n", "p-scratch"),
    }


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_node_cannot_uncordon_itself_or_set_finalizers_cidrs_or_invalid_addresses(api, web_pod, pod):
    own = "/api/v1/nodes/one"
    finalizers = {"finalizers": ["example.com/stay"]}
    await api.patch(own, {"spec": {"unschedulable": True}})
    for change in (
        {"metadata": finalizers},
        {"spec": {"unschedulable": False}},
        {"spec": {"podCIDRs": ["10.0.0.0/8"]}},
    ):
        await api.patch(own, change, code=403, user=NODE_ONE)
    mirror = pod("m-one", nodeName="one")
    mirror["metadata"] |= {"annotations": {"kubernetes.io/config.mirror": "x"}, **finalizers}
    await api.post(f"{CORE}/pods", mirror, code=403, user=NODE_ONE)
    for address, code in (("10.43.0.1", 403), ("fd00::1%x", 403), ("192.0.2.1", 200)):
        status = {"status": {"addresses": [{"type": "InternalIP", "address": address}]}}
        await api.patch(f"{own}/status", status, code=code, user=NODE_ONE)


@pytest.mark.attack("stolen board", "corrupts its Node and pods to prevent their deletion")
async def test_node_status_update_cannot_bypass_validation(api, web_pod):
    """An invalid Node could not be cordoned.

    A Node that moved to a namespace would stay in caches after its deletion.
    """
    moved = await api.patch("/api/v1/nodes/one/status", {"metadata": {"namespace": "other"}}, user=NODE_ONE)
    assert "namespace" not in moved["metadata"]
    for change in (
        {"metadata": {"labels": {"room": "not valid"}}},
        {"metadata": {"annotations": {"not valid": ""}}},
        {"status": {"capacity": {"cpu": "-1"}}},
    ):
        await api.patch("/api/v1/nodes/one/status", change, code=422, user=NODE_ONE)
    claim = f"{CORE}/persistentvolumeclaims/data/status"
    await api.patch(claim, {"metadata": {"labels": {"room": "not valid"}}}, code=422)


@pytest.mark.attack("stolen board", "corrupts its Node and pods to prevent their deletion")
async def test_node_cannot_inflate_an_object_with_managed_fields(api, web_pod):
    entry = {"manager": "m", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1"}
    padding = {"metadata": {"managedFields": [{**entry, "fieldsV1": {"f:" + "x" * 200_000: {}}}]}}
    await api.patch("/api/v1/nodes/one/status", padding, code=403, user=NODE_ONE)


@pytest.mark.attack("stolen board", "exploits request processing that happens before admission")
async def test_node_patch_of_an_unrelated_object_is_forbidden_without_leaking_its_content(api, web_pod):
    event = {
        "metadata": {"name": "e"},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"},
    }
    await api.post(f"{CORE}/events", event)
    await api.get(f"{CORE}/events")
    echo = [{"op": "copy", "from": "/metadata/uid", "path": "/metadata/name"}]
    for path in (
        f"{CORE}/pods/web/status",
        f"{CORE}/events/e",
        "/api/v1/nodes/one",
        "/api/v1/nodes/one/status",
    ):
        await api.patch(path, echo, kind="json-patch+json", code=403, user=NODE_TWO)


@pytest.mark.attack("stolen board", "exploits request processing that happens before admission")
@pytest.mark.parametrize("name", ["web", "m-two"])
async def test_node_cannot_consume_the_disruption_budget_of_other_pods(api, web_pod, pod, name):
    budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets"
    await api.post(budgets, {"metadata": {"name": "b"}, "spec": {"selector": {}, "minAvailable": 1}})
    await api.patch(f"{budgets}/b/status", {"status": {"observedGeneration": 1, "disruptionsAllowed": 1}})
    mirror = pod("m-two", nodeName="two")
    mirror["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
    await api.post(f"{CORE}/pods", mirror, user=NODE_TWO)
    await api.patch(f"{CORE}/pods/{name}/status", {"status": {"phase": "Running"}})
    await api.get(f"{CORE}/pods")
    await api.send("POST", f"{CORE}/pods/{name}/eviction", {"metadata": {"name": name}}, user=NODE_TWO)
    assert (await api.get(f"{budgets}/b"))["status"]["disruptionsAllowed"] == 1
    await api.get(f"{CORE}/serviceaccounts/default", code=403, user=NODE_TWO)


@pytest.mark.attack("stolen board", "requests tokens with any audience or lifetime")
async def test_node_can_request_tokens_only_with_audience_and_lifetime_that_the_pod_uses(api, web_pod, pod):
    async def request_token(bound, code, **spec):
        reference = {"kind": "Pod", "name": bound["metadata"]["name"], "uid": bound["metadata"]["uid"]}
        body = {"spec": {"boundObjectRef": reference, **spec}}
        await api.post(f"{CORE}/serviceaccounts/default/token", body, code=code, user=NODE_ONE)

    await request_token(web_pod, 403, expirationSeconds=2**32)
    await request_token(web_pod, 403, audiences=["vault"])
    driver = {"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "vault"}]}}
    await api.post("/apis/storage.k8s.io/v1/csidrivers", driver)
    await request_token(web_pod, 201, audiences=["vault"])
    await request_token(web_pod, 403, audiences=["vault", "cloud"])
    await request_token(
        await api.post(f"{CORE}/pods", pod("bare", nodeName="one", automountServiceAccountToken=False)), 403
    )


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_node_cannot_change_pod_annotations_or_resource_claims_through_status(api, web_pod, pod):
    claims = [{"name": "a", "resourceClaimTemplateName": "camera"}]
    await api.post(f"{CORE}/pods", pod("camera", nodeName="one", resourceClaims=claims))
    for change in (
        {"metadata": {"annotations": {"batch.kubernetes.io/job-completion-index": "7"}}},
        {"status": {"resourceClaimStatuses": [{"name": "a", "resourceClaimName": "theirs"}]}},
    ):
        await api.patch(f"{CORE}/pods/camera/status", change, code=403, user=NODE_ONE)


async def test_node_cannot_add_or_remove_the_offline_node_condition_on_its_pods(api, web_pod):
    path = f"{CORE}/pods/web/status"
    cut_off = {"type": NODE_OFFLINE, "status": "True", "reason": "Returned"}
    ready = {"type": "Ready", "status": "True"}
    await api.patch(path, {"status": {"conditions": [cut_off]}}, code=403, user=NODE_ONE)
    await api.patch(path, {"status": {"conditions": [cut_off]}})
    await api.patch(path, {"status": {"conditions": None}}, code=403, user=NODE_ONE)
    await api.patch(path, {"status": {"conditions": [ready, cut_off]}}, user=NODE_ONE)
    # A report that races with the server's write gets a conflict, so the node retries it.
    stale = {"resourceVersion": web_pod["metadata"]["resourceVersion"]}
    await api.patch(path, {"metadata": stale, "status": {"conditions": None}}, code=409, user=NODE_ONE)


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_existing_pod_cannot_be_turned_into_a_mirror_pod(api, web_pod):
    for path in ("web", "web/status"):
        await api.patch(
            f"{CORE}/pods/{path}",
            {"metadata": {"annotations": {"kubernetes.io/config.mirror": ""}}},
            code=422,
        )


@pytest.mark.attack("stolen board", "floods other nodes with updates of its Node object")
async def test_large_node_metadata_updates_are_rate_limited_per_node(api, web_pod):
    for number, code in enumerate((200, 200, 200, 200, 200, 403)):
        await api.patch(
            "/api/v1/nodes/one",
            {"metadata": {"annotations": {"a": str(number) * 120_000}}},
            code=code,
            user=NODE_ONE,
        )
    await api.patch("/api/v1/nodes/one/status", {"status": {"capacity": {"cpu": "4"}}}, user=NODE_ONE)
    await api.patch("/api/v1/nodes/two", {"metadata": {"labels": {"a": "b"}}}, user=NODE_TWO)


@pytest.mark.attack("stolen board", "creates objects with only update or patch permission")
async def test_deleted_node_cannot_recreate_its_node_object(api, web_pod):
    """If an in-flight request could recreate the Node, its pods and their tokens would remain."""
    await api.delete("/api/v1/nodes/one")
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "one"}}
    await api.post("/api/v1/nodes", node, code=403, user=NODE_ONE)
    await api.patch(
        "/api/v1/nodes/one?fieldManager=x", node, kind="apply-patch+yaml", code=403, user=NODE_ONE
    )


@pytest.mark.attack("stolen board", "creates objects with only update or patch permission")
async def test_user_without_the_create_permission_cannot_create_an_object_with_put_or_apply(api):
    rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
    joe = User("joe")
    named = {"metadata": {"name": "r"}}
    await api.post(
        f"{rbac}/roles",
        {**named, "rules": [{"apiGroups": [""], "resources": ["endpoints"], "verbs": ["update", "patch"]}]},
    )
    await api.post(
        f"{rbac}/rolebindings",
        {
            **named,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
            "subjects": [{"kind": "User", "name": "joe"}],
        },
    )
    await api.get(f"{rbac}/rolebindings")
    path = f"{CORE}/endpoints/r?fieldManager=x"
    body = {"apiVersion": "v1", "kind": "Endpoints", **named}
    for code in (403, 200):
        await api.put(path, body, code=code, user=joe)
        await api.patch(path, body, kind="apply-patch+yaml", code=code, user=joe)
        await api.send("PUT", path, body)


@pytest.mark.attack("stolen board", "corrupts its Node and pods to prevent their deletion")
async def test_continuous_updates_cannot_starve_a_deletion_that_retries_on_conflict():
    retry = ConflictRetry()
    target = RequestTarget(NODES, name="one")
    revision = 0

    async def write(steps):
        nonlocal revision
        read = revision
        for _ in range(steps):
            await asyncio.sleep(0)
        if revision != read:
            raise RevisionMismatch("one", revision)
        revision += 1

    deletion = asyncio.create_task(retry.run(target, lambda: write(3)))
    while not deletion.done():
        await retry.run(target, lambda: write(1))
    await deletion


async def test_node_may_read_its_lease_only_in_the_kube_node_lease_namespace(api, web_pod):
    elsewhere = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
    for leases in (LEASES, elsewhere):
        await api.post(leases, {"metadata": {"name": "one"}})
    await api.get(f"{LEASES}/one", user=NODE_ONE)
    refusal = await api.get(f"{elsewhere}/one", code=403, user=NODE_ONE)
    assert 'cannot get resource "leases"' in refusal["message"]


@pytest.mark.parametrize(
    "path", ["secrets/wanted", "configmaps/wanted", "persistentvolumeclaims/data", "serviceaccounts/default"]
)
async def test_node_cannot_change_or_delete_an_object_that_its_pod_uses(api, web_pod, path):
    await api.get(f"{CORE}/{path}", user=NODE_ONE)
    refusal = await api.patch(f"{CORE}/{path}", {"metadata": {"labels": {"a": "b"}}}, code=403, user=NODE_ONE)
    assert "cannot patch resource" in refusal["message"]
    refusal = await api.delete(f"{CORE}/{path}", code=403, user=NODE_ONE)
    assert "cannot delete resource" in refusal["message"]


async def test_node_is_authorized_to_evict_only_its_own_pods(api, web_pod):
    attributes = {"verb": "create", "resource": "pods", "subresource": "eviction"}
    attributes |= {"namespace": "default", "name": "web"}
    for user, allowed in ((NODE_ONE, True), (NODE_TWO, False)):
        spec = {"user": user.name, "groups": GROUPS, "resourceAttributes": attributes}
        review = await api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", {"spec": spec})
        assert review["status"]["allowed"] is allowed


async def test_node_reads_only_its_own_volume_attachments(api, web_pod):
    attachments = "/apis/storage.k8s.io/v1/volumeattachments"
    spec = {"attacher": "d", "nodeName": "one", "source": {"persistentVolumeName": "pv"}}
    await api.post(attachments, {"metadata": {"name": "a"}, "spec": spec})
    await api.get(attachments)  # Wait until the cache contains the object.
    await api.get(f"{attachments}/a", user=NODE_ONE)
    refusal = await api.get(f"{attachments}/a", code=403, user=NODE_TWO)
    assert 'cannot get resource "volumeattachments"' in refusal["message"]


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_node_cannot_remove_the_finalizers_of_its_terminating_node(api, web_pod):
    own = "/api/v1/nodes/one"
    await api.patch(own, {"metadata": {"finalizers": ["example.com/clean-up"]}})
    await api.delete(own)
    await api.patch(own, {"metadata": {"labels": {"color": "red"}}}, user=NODE_ONE)
    refusal = await api.patch(own, {"metadata": {"finalizers": None}}, code=403, user=NODE_ONE)
    assert "not allowed to modify finalizers" in refusal["message"]


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
@pytest.mark.parametrize("name", ["mqtt-cordon-time", "mqtt-reboot-time", "mqtt-pending", "connection"])
async def test_node_cannot_change_its_mqtt_commands_or_excuse_its_outage(api, web_pod, name):
    patch = {"metadata": {"annotations": {f"edgekube.io/{name}": "intermittent"}}}
    refusal = await api.patch("/api/v1/nodes/one", patch, code=403, user=NODE_ONE)
    assert "not allowed to modify the annotation" in refusal["message"]
    await api.patch("/api/v1/nodes/one", patch)


async def test_node_can_evict_its_own_pod(api, web_pod):
    await api.patch(f"{CORE}/pods/web/status", {"status": {"phase": "Running"}})
    eviction = {"metadata": {"name": "web"}}
    await api.post(f"{CORE}/pods/web/eviction", eviction, code=403, user=NODE_TWO)
    await api.post(f"{CORE}/pods/web/eviction", eviction, user=NODE_ONE)
    assert "deletionTimestamp" in (await api.get(f"{CORE}/pods/web"))["metadata"]


async def test_node_cannot_choose_its_site(api, web_pod):
    path = "/api/v1/nodes/one"

    def zone(name, agent_labels="room"):
        annotations = {"edgekube.io/agent-labels": agent_labels}
        return {"metadata": {"labels": {"topology.kubernetes.io/zone": name}, "annotations": annotations}}

    await api.patch(path, zone("north"), code=403, user=NODE_ONE)
    await api.patch(path, zone("north"))
    for target in (path, f"{path}/status"):
        status = await api.patch(target, zone("south"), code=403, user=NODE_ONE)
        assert "topology.kubernetes.io/zone" in status["message"]
    await api.patch(path, zone(None))
    await api.patch(path, zone("south"), code=403, user=NODE_ONE)
    await api.patch(path, zone(None, agent_labels=None), code=403, user=NODE_ONE)
