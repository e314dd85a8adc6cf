"""Table-driven tests that the API server accepts, stores and rejects the same objects as kube-apiserver."""

from edgekube.api import validation
from edgekube.api.kinds.batch_v1 import JOBS
from edgekube.api.kinds.core_v1 import PODS as POD_RESOURCE
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.user import User
from tests.support.apiserver.protobuf import encoded

CORE = "/api/v1/namespaces/default"
APPS = "/apis/apps/v1/namespaces/default"
PODS = f"{CORE}/pods"
CLAIMS = f"{CORE}/persistentvolumeclaims"
MAPS = f"{CORE}/configmaps"
VOLUMES = "/api/v1/persistentvolumes"
EVENTS = f"{CORE}/events"
NEW_EVENTS = "/apis/events.k8s.io/v1/namespaces/default/events"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}
TEMPLATE = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x"}]}}
WORKLOAD = {"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": TEMPLATE}}
JOB = {"spec": {"template": {"spec": {**TEMPLATE["spec"], "restartPolicy": "Never"}}}}
EVENT_FIELDS = {
    "eventTime": "2026-01-01T00:00:00.000000Z",
    "reportingInstance": "i",
    "action": "A",
    "reason": "R",
    "type": "Normal",
}
ISCSI = {"targetPortal": "a", "iqn": "iqn.2001-04.com.example:s", "lun": 1}
OWNER = {"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u", "controller": True}
ITEMS = {"name": "a", "items": [{"key": "k", "path": "p"}]}
SPREAD = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}
SOURCE = {"kind": "PersistentVolumeClaim", "name": "b"}


def named(body):
    return {"metadata": {"name": "a"}, **body}


def pod(container=None, **spec):
    return PODS, {"spec": {"containers": [{"name": "c", "image": "x", **(container or {})}], **spec}}


def pod_volume(**source):
    return pod(volumes=[{"name": "v", **source}])


def volume(**spec):
    return VOLUMES, {"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, **spec}}


def limits(**item):
    return f"{CORE}/limitranges", {"spec": {"limits": [{"type": "Container", **item}]}}


def fields(status):
    return [cause["field"] for cause in status["details"]["causes"]]


def value_at(tree, field_path):
    """Return the value at a path of space-separated keys and list indexes."""
    for step in field_path.split():
        tree = tree[int(step)] if step.isdigit() else tree.get(step)
    return tree


ACCEPTED = [
    pod({"securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"add": ["SYS_ADMIN"]}}}),
    pod(topologySpreadConstraints=[{**SPREAD, "topologyKey": "a/b/c"}]),
    (
        f"{CORE}/resourcequotas",
        {"spec": {"hard": {"requests.example.com/gpu": 1}, "scopes": ["NotTerminating"]}},
    ),
    (EVENTS, {"metadata": {"name": "system:controller.17a"}}),
    (NEW_EVENTS, {**EVENT_FIELDS, "reportingController": "c", "regarding": {"namespace": "other"}}),
    (MAPS, {"metadata": {"name": "a", "ownerReferences": [OWNER, OWNER]}}),
    ("/apis/policy/v1/namespaces/default/poddisruptionbudgets", {"metadata": {"name": "A:b"}}),
    (
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
        {"metadata": {}, "spec": {"resourceAttributes": {}}},
    ),
    (
        "/apis/coordination.k8s.io/v1/namespaces/default/leases",
        {"spec": {"holderIdentity": "", "preferredHolder": "", "strategy": "OldestEmulationVersion"}},
    ),
]
REJECTED = [
    (*pod({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}), "lifecycle.preStop.sleep"),
    (
        *pod(
            {"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]},
            restartPolicy="Never",
        ),
        "resizePolicy",
    ),
    (
        *pod({"volumeDevices": [{"name": "v", "devicePath": "/d"}]}, volumes=[{"name": "v"}]),
        "volumeDevices[0].name",
    ),
    (*pod({"envFrom": [{"secretRef": {"name": "../a"}}]}), "secretRef.name"),
    (
        *pod({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "../a", "key": "k"}}}]}),
        "secretKeyRef.name",
    ),
    (*pod({"resources": {"limits": {"cpu": 1, "hugepages-2Mi": "3Mi"}}}), "[hugepages-2Mi]"),
    (*pod(securityContext={"seLinuxChangePolicy": "x"}), "seLinuxChangePolicy"),
    (
        *pod(
            affinity={
                "podAffinity": {
                    "requiredDuringSchedulingIgnoredDuringExecution": [
                        {"topologyKey": "z", "matchLabelKeys": ["a"]}
                    ]
                }
            }
        ),
        "matchLabelKeys",
    ),
    (*pod_volume(iscsi={**ISCSI, "iqn": "--op=delete"}), "iscsi.iqn"),
    (*pod_volume(iscsi={**ISCSI, "chapAuthSession": True}), "iscsi.secretRef"),
    (*pod_volume(csi={"driver": "../a"}), "csi.driver"),
    (*pod_volume(image={}), "image.reference"),
    (*pod_volume(ephemeral={}), "volumeClaimTemplate"),
    (
        *pod_volume(ephemeral={"volumeClaimTemplate": {"metadata": {"name": "a"}, "spec": CLAIM}}),
        "metadata.name",
    ),
    (*pod_volume(projected={"sources": [{"secret": ITEMS}, {"configMap": ITEMS}]}), "projected"),
    (
        *pod_volume(downwardAPI={"items": [{"path": "p", "resourceFieldRef": {"resource": "limits.cpu"}}]}),
        "containerName",
    ),
    (*volume(iscsi={**ISCSI, "lun": 256}), "iscsi.lun"),
    (
        *volume(csi={"driver": "a", "volumeHandle": "h", "nodePublishSecretRef": {"name": "a"}}),
        "SecretRef.namespace",
    ),
    (*volume(local={"path": "/a"}), "spec.nodeAffinity"),
    (CLAIMS, {"spec": {**CLAIM, "selector": {"matchLabels": {"a b": ""}}}}, "selector.matchLabels"),
    (CLAIMS, {"spec": {**CLAIM, "dataSource": SOURCE, "dataSourceRef": {**SOURCE, "name": "c"}}}, "spec"),
    (*limits(max={"cpus": 1}), "[cpus]"),
    (*limits(default={"a.io/b": 2}, defaultRequest={"a.io/b": 1}), "defaultRequest[a.io/b]"),
    (f"{CORE}/endpoints", {"subsets": [{"addresses": [{"ip": "10.0.0.1", "hostname": "a.b"}]}]}, "hostname"),
    (f"{APPS}/statefulsets", {**WORKLOAD, "metadata": {"name": "a.b"}}, "metadata.name"),
    (EVENTS, {"metadata": {"name": "a\nb"}}, "metadata.name"),
    (EVENTS, EVENT_FIELDS, "reportingComponent"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles", {"aggregationRule": {}}, "clusterRoleSelectors"),
    (
        "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers",
        {"spec": {"maxReplicas": 1, "scaleTargetRef": {"kind": "Deployment", "name": "a"}}},
        "scaleTargetRef.apiVersion",
    ),
    ("/api/v1/nodes", {"spec": {"podCIDRs": ["10.0.0.0/24", "10.0.1.0/24"]}}, "spec.podCIDRs"),
]
STORED = [
    (CLAIMS, {"spec": {**CLAIM, "dataSource": SOURCE}}, "spec dataSourceRef", SOURCE),
    (CLAIMS, {"spec": {**CLAIM, "dataSourceRef": SOURCE}}, "spec dataSource", SOURCE),
    ("/api/v1/namespaces", {"spec": {"finalizers": ["a.io/b"]}}, "spec finalizers", ["a.io/b", "kubernetes"]),
    (
        f"{CORE}/serviceaccounts",
        {"secrets": [{"name": "s", "namespace": "other"}]},
        "secrets",
        [{"name": "s"}],
    ),
    (f"{APPS}/statefulsets", WORKLOAD, "spec updateStrategy rollingUpdate maxUnavailable", 1),
    (
        PODS,
        {
            **pod(topologySpreadConstraints=[{**SPREAD, "matchLabelKeys": ["k", "absent"]}])[1],
            "metadata": {"name": "a", "labels": {"k": "v"}},
        },
        "spec topologySpreadConstraints 0 labelSelector matchExpressions",
        [{"key": "k", "operator": "In", "values": ["v"]}],
    ),
]
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
SLICE = {
    "addressType": "IPv4",
    "endpoints": [{"addresses": ["192.0.2.1"], "zone": ""}],
    "ports": [{"name": "", "port": 1}],
}
CSI = {"driver": "a.io", "fsType": "", "readOnly": False}
ZERO_VALUES = [
    (
        "Pod",
        *pod(dnsConfig={"options": [{"name": "edns0", "value": ""}]}),
        "spec dnsConfig options 0 value",
        "",
    ),
    ("Pod", *pod_volume(csi=CSI), "spec volumes 0 csi", CSI),
    (
        "PersistentVolumeClaim",
        CLAIMS,
        {"spec": {**CLAIM, "storageClassName": ""}},
        "spec storageClassName",
        "",
    ),
    (
        "PersistentVolumeClaim",
        CLAIMS,
        {"spec": {**CLAIM, "dataSourceRef": {**SOURCE, "apiGroup": ""}}},
        "spec dataSourceRef apiGroup",
        "",
    ),
    (
        "PersistentVolume",
        *volume(hostPath={"path": "/a"}, storageClassName=""),
        "spec storageClassName",
        None,
    ),
    ("EndpointSlice", SLICES, SLICE, "endpoints 0 zone", ""),
    ("EndpointSlice", SLICES, SLICE, "ports 0 name", ""),
    (
        "Endpoints",
        f"{CORE}/endpoints",
        {"subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "", "port": 1}]}]},
        "subsets 0 ports 0 name",
        None,
    ),
]
REJECTED_STATUS_UPDATES = [
    (*pod(), {}, {"conditions": [{"type": "a b", "status": "True"}]}, "conditions[0].Type"),
    (*pod(), {}, {"nominatedNodeName": "A"}, "nominatedNodeName"),
    (f"{APPS}/replicasets", WORKLOAD, {"replicas": 1}, {"readyReplicas": 2}, "readyReplicas"),
    (f"{APPS}/deployments", WORKLOAD, {"collisionCount": 2}, {"collisionCount": 1}, "collisionCount"),
    (f"{APPS}/deployments", WORKLOAD, {}, {"replicas": -1}, "replicas"),
    (JOBS.path("default"), JOB, {"failed": 2}, {"failed": 1}, "failed"),
    (JOBS.path("default"), JOB, {}, {"completedIndexes": "0"}, "completedIndexes"),
    (
        JOBS.path("default"),
        JOB,
        {"conditions": [{"type": "FailureTarget", "status": "True"}]},
        {"conditions": []},
        "conditions",
    ),
    ("/api/v1/namespaces", {}, {}, {"phase": "Terminating"}, "Phase"),
    (CLAIMS, {"spec": CLAIM}, {}, {"capacity": {"storage": "-1"}}, "capacity[storage]"),
    (f"{CORE}/resourcequotas", {}, {}, {"used": {"pods": "-1"}}, "used[pods]"),
    (
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets",
        {},
        {},
        {
            "conditions": [
                {"type": "A", "status": "True", "reason": "a b", "lastTransitionTime": "2026-01-01T00:00:00Z"}
            ]
        },
        "conditions[0].reason",
    ),
]


async def test_objects_that_kube_apiserver_accepts_are_accepted(api, account):
    for path, body in ACCEPTED:
        await api.post(f"{path}?dryRun=All", named(body))


async def test_objects_that_kube_apiserver_rejects_are_rejected_for_the_same_field(api, account):
    for path, body, field in REJECTED:
        assert fields(await api.post(path, named(body), 422))[0].endswith(field)


async def test_created_objects_get_the_same_defaults_as_in_kube_apiserver(api, account):
    for path, body, field_path, expected in STORED:
        assert value_at(await api.post(f"{path}?dryRun=All", named(body)), field_path) == expected


async def test_zero_values_from_json_and_protobuf_are_kept_or_dropped_as_in_kube_apiserver(api, account):
    for kind, path, body, field_path, expected in ZERO_VALUES:
        tree = named({"apiVersion": "discovery.k8s.io/v1" if path == SLICES else "v1", "kind": kind, **body})
        packed = encoded(tree)
        for sent, media_type in ((tree, "application/json"), (packed, "application/vnd.kubernetes.protobuf")):
            result = await api.post(f"{path}?dryRun=All", sent, content_type=media_type)
            assert value_at(result, field_path) == expected


async def test_invalid_status_updates_are_rejected_for_the_same_field_as_in_kube_apiserver(api, account):
    for number, (path, body, before, status, field) in enumerate(REJECTED_STATUS_UPDATES):
        await api.post(path, {**body, "metadata": {"name": f"a{number}"}})
        await api.patch(f"{path}/a{number}/status", {"status": before})
        assert fields(await api.patch(f"{path}/a{number}/status", {"status": status}, 422)) == [
            f"status.{field}"
        ]


def test_subresource_validation_ignores_invalid_fields_that_did_not_change():
    old = {"metadata": {}, **JOB, "status": {"ready": 1}}
    assert not validation.validate_subresource(
        JOBS, {**old, "status": {"ready": 1, "failed": 1}}, old, "status"
    )
    assert validation.validate_subresource(JOBS, {**old, "status": {"ready": 2}}, old, "status")
    old = {"metadata": {}, **pod_volume(ephemeral={})[1]}
    assert not validation.validate_subresource(POD_RESOURCE, old, old, "resize")


async def test_pod_status_update_cannot_change_qos_class_or_exceed_the_finalizer_limit(api, account):
    await api.post(PODS, named(pod()[1]))
    refusal = await api.patch(f"{PODS}/a/status", {"status": {"qosClass": "Guaranteed"}}, 422)
    assert "status.qosClass" in refusal["message"]
    result = await api.patch(f"{PODS}/a/status", {"status": {"qosClass": None}})
    assert result["status"]["qosClass"] == "BestEffort"
    await api.patch(f"{PODS}/a/status", {"metadata": {"finalizers": [f"a.io/{n}" for n in range(257)]}}, 422)


async def test_pvc_update_may_cancel_part_of_a_pending_expansion_or_set_a_missing_storage_class(api):
    await api.post(CLAIMS, named({"spec": CLAIM}))
    old = await api.patch(
        f"{CLAIMS}/a/status", {"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}}
    )
    for size, code in (("1Gi", 422), ("1500Mi", 200)):
        await api.patch(f"{CLAIMS}/a", {"spec": {"resources": {"requests": {"storage": size}}}}, code)
    resource = Scheme().by_kind("v1", "PersistentVolumeClaim")
    old["spec"].pop("storageClassName", None)
    new = {**old, "spec": {**old["spec"], "storageClassName": "late"}}
    assert not validation.update(resource, new, old)
    assert validation.update(resource, old, new)


async def test_events_v1_update_may_change_series_and_note_but_not_reason(api):
    await api.post(NEW_EVENTS, named({**EVENT_FIELDS, "reportingController": "c"}))
    assert fields(await api.patch(f"{NEW_EVENTS}/a", {"reason": "x"}, 422)) == ["reason"]
    await api.patch(f"{NEW_EVENTS}/a", {"note": "x"})
    for count, code in ((1, 422), (2, 200)):
        series = {"count": count, "lastObservedTime": EVENT_FIELDS["eventTime"]}
        await api.patch(f"{NEW_EVENTS}/a", {"series": series}, code)
    await api.patch(f"{EVENTS}/a", {"message": "x"})


async def test_node_cannot_create_event_outside_the_namespace_of_the_pod_it_describes(api, account):
    await api.post("/api/v1/nodes", named({}))
    await api.post(PODS, named(pod(nodeName="a")[1]))
    about = {"kind": "Pod", "name": "a", "namespace": "default"}
    event = named({**EVENT_FIELDS, "reportingComponent": "c", "involvedObject": about})
    node = User("system:node:a", ("system:nodes", "system:authenticated"))
    await api.post(EVENTS, event, user=node)
    await api.post("/api/v1/namespaces/kube-system/events", event, 403, user=node)


async def test_invalid_request_options_and_failed_uid_preconditions_are_rejected(api, account):
    await api.post(f"{MAPS}?dryRun=", named({}), 422)
    await api.post(MAPS, {"metadata": {"name": "a", "finalizers": ["a.io/b"]}})
    await api.delete(f"{MAPS}/a?uid=other", code=409)
    assert "deletionTimestamp" in (await api.delete(f"{MAPS}/a?dryRun=All"))["metadata"]
    assert fields(await api.patch(f"{MAPS}/a", {"data": {"a": 1}}, 422)) == ["patch"]
    await api.post(f"{APPS}/deployments", named(WORKLOAD))
    await api.put(f"{APPS}/deployments/a/scale", {"metadata": {"name": "a", "uid": "other"}}, 409)
    await api.post(PODS, named(pod()[1]))
    await api.post(f"{PODS}/a/binding", {"metadata": {"name": "b"}, "target": {"name": "n"}}, 400)
    await api.post(f"{PODS}/a/binding", named({"target": {"name": "n", "kind": "Pod"}}), 400)
    await api.post(f"{PODS}/a/eviction", named({"apiVersion": "policy/v1beta1", "kind": "Eviction"}))
