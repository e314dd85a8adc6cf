"""Tests of API details that the Kubernetes end-to-end suite and Kubernetes clients rely on."""

import asyncio

import msgspec
import pytest

from edgekube.api.helpers.node_features import DECLARED_FEATURES
from edgekube.api.kinds import core_v1
from edgekube.api.validation import update
from tests.support.apiserver import custom_resources

PODS, MAPS = (f"/api/v1/namespaces/default/{plural}" for plural in ("pods", "configmaps"))
APPS = "/apis/apps/v1/namespaces/default"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
STRATEGIC = "strategic-merge-patch+json"


def container(name="c", **more):
    return {"name": name, "image": "x:1", **more}


async def test_error_status_is_serialized_exactly_like_kube_apiserver(api):
    assert (await api.send("GET", f"{MAPS}/<a>")).body == (
        rb'{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure",'
        rb'"message":"configmaps \"\u003ca\u003e\" not found",'
        rb'"reason":"NotFound","details":{"name":"\u003ca\u003e","kind":"configmaps"},"code":404}' + b"\n"
    )
    assert (
        "invalid timeout specified in the request URL"
        in (await api.get("/version?timeout=foo", 400))["message"]
    )
    await api.get(f"{MAPS}?timeout=1m0s")


async def test_list_items_omit_kind_and_api_version(api, config_map):
    expected = []
    for name in "abc":
        created = await api.post(MAPS, config_map(name))
        expected.append({"metadata": created["metadata"]})
        listed = await api.send("GET", MAPS)
        assert msgspec.json.decode(listed.body)["items"] == expected
        assert listed.length == len(listed.body)


async def test_strict_decoding_error_lists_fields_in_document_order(api):
    body = b'{"spec":{"unknownField":"foo","replicas":2,"replicas":3,"other":1,"other":2}}'
    result = await api.post(f"{APPS}/deployments?fieldValidation=Strict", body, 400)
    expected = (
        'unknown field "spec.unknownField", duplicate field "spec.replicas", unknown field "spec.other"'
    )
    assert result["message"].endswith(f"strict decoding error: {expected}")


@pytest.mark.looptime
async def test_expired_continue_token_returns_410_with_a_token_for_a_newer_revision(api, config_map):
    def after(page):
        return f"{MAPS}?limit=1&continue={page['metadata']['continue']}"

    for name in "abc":
        await api.post(MAPS, config_map(name))
    first = await api.get(f"{MAPS}?limit=1")
    await api.post("/api/v1/namespaces", {"metadata": {"name": "elsewhere"}})
    await api.get(after(first))
    await asyncio.sleep(302)
    second = await api.get(after(await api.get(after(first), 410)))
    pages = (first, second, await api.get(after(second)))
    assert [page["items"][0]["metadata"]["name"] for page in pages] == ["a", "b", "c"]
    versions = [int(page["metadata"]["resourceVersion"]) for page in pages]
    assert versions[0] < versions[1] == versions[2]


async def test_custom_resource_is_defaulted_and_validated_in_the_request_version(api):
    def version(name, maximum, required=(), **more):
        properties = {"size": {"type": "integer", "maximum": maximum, "default": maximum}, **more}
        schema = {"type": "object", "properties": properties, "required": required}
        return {"name": name, "served": True, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}}

    versions = [version("v1", 5), version("v2", 9, ["new"], new={"type": "string"}), version("v3", 2)]
    spec = {"group": "a.io", "scope": "Cluster", "names": {"plural": "xs", "kind": "X"}, "versions": versions}
    established = await custom_resources.define(api, {"metadata": {"name": "xs.a.io"}, "spec": spec})
    assert established["status"]["observedGeneration"] == 1
    await api.post("/apis/a.io/v2/xs", {"metadata": {"name": "a"}}, 422)
    await api.post("/apis/a.io/v2/xs", {"metadata": {"name": "a"}, "new": "yes"})
    stored = await api.get("/apis/a.io/v1/xs/a")
    assert (stored["size"], "new" in stored) == (9, False)
    await api.patch("/apis/a.io/v3/xs/a", {"size": 3}, 422)
    applied = {"apiVersion": "a.io/v3", "kind": "X", "size": 3}
    await api.patch("/apis/a.io/v3/xs/b?fieldManager=me", applied, 422, kind="apply-patch+yaml")
    await api.patch("/apis/a.io/v3/xs/a", {"size": 2})


async def test_openapi_v3_has_no_empty_lists(api):
    assert b'":[]' not in (await api.send("GET", "/openapi/v3/apis/node.k8s.io/v1")).body


async def test_daemon_set_template_generation_increases_only_when_template_changes(api, deployment):
    path = f"{APPS}/daemonsets"
    result = (
        await api.post(path, {**deployment("d"), "kind": "DaemonSet"}),
        await api.patch(f"{path}/d", {"metadata": {"annotations": None}, "spec": {"minReadySeconds": 1}}),
        await api.patch(f"{path}/d", {"spec": {"template": {"spec": {"hostname": "a"}}}}),
    )
    assert [
        one["metadata"]["annotations"]["deprecated.daemonset.template.generation"] for one in result
    ] == list("112")


async def test_suspended_job_accepts_resource_changes_only_without_active_pods(api):
    template = {"spec": {"restartPolicy": "Never", "containers": [container()]}}
    await api.post(JOBS, {"metadata": {"name": "j"}, "spec": {"suspend": True, "template": template}})
    larger = {"spec": {"template": {"spec": {"containers": [container(resources={"limits": {"cpu": "2"}})]}}}}
    status = {"startTime": "2026-01-01T00:00:00Z", "conditions": [{"type": "Suspended", "status": "True"}]}
    for active, code in ((1, 422), (0, 200)):
        await api.patch(f"{JOBS}/j/status", {"status": {**status, "active": active}})
        await api.patch(f"{JOBS}/j", larger, code)


async def test_pod_inherits_topology_labels_from_its_node_and_can_be_resized_only_as_the_node_allows(
    api, account, pod
):
    zone = {"topology.kubernetes.io/zone": "barn"}
    await api.post(
        "/api/v1/nodes", {"metadata": {"name": "n", "labels": zone}, "status": {"capacity": {"cpu": "2"}}}
    )
    await api.post(PODS, pod("p", resources={"requests": {"cpu": "1"}}))
    await api.post(f"{PODS}/p/binding", {"metadata": {"name": "p"}, "target": {"name": "n"}})
    bound = await api.get(f"{PODS}/p")
    placed = await api.post(PODS, pod("q", nodeName="n"))
    assert all(one["metadata"]["labels"].items() > zone.items() for one in (bound, placed))
    assert bound["status"]["conditions"][0]["observedGeneration"] == 1

    async def resize(cpu, code):
        return await api.patch(f"{PODS}/p/resize", {"spec": {"resources": {"requests": {"cpu": cpu}}}}, code)

    assert "not available on node" in (await resize("2", 403))["message"]
    await api.patch("/api/v1/nodes/n/status", {"status": {"declaredFeatures": DECLARED_FEATURES}})
    assert "cpu, requested: 3000, allocatable: 2000" in (await resize("3", 403))["message"]
    await resize("2", 200)


async def test_update_validation_ignores_invalid_fields_that_did_not_change(api, account, pod):
    old = await api.post(PODS, pod("p"))
    old["spec"]["hostnameOverride"] = "Not_Valid"
    new = msgspec.json.decode(msgspec.json.encode(old))
    assert not update(core_v1.PODS, new, old)
    new["spec"]["containers"][0]["image"] = ""
    assert [cause.field for cause in update(core_v1.PODS, new, old)] == ["spec.containers[0].image"]


FROM_FILE = [{"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "a", "key": "A"}}}]
CPU = {"cpu": "1"}
CERTIFICATE = {"signerName": "a.io/b", "keyType": "ED25519", "keyPath": "key"}


def projected(**source):
    return {"volumes": [{"name": "v", "projected": {"sources": [source]}}]}


INVALID_PODS = (
    (
        projected(podCertificate={**CERTIFICATE, "maxExpirationSeconds": 3599}),
        "if provided, maxExpirationSeconds must be >= 3600",
    ),
    (projected(podCertificate={**CERTIFICATE, "maxExpirationSeconds": 7862401}), "must be <= 7862400"),
    (projected(podCertificate={**CERTIFICATE, "keyPath": "../key"}), "keyPath: Invalid"),
    (projected(clusterTrustBundle={"path": "ca"}), "one of name and signerName"),
    ({"hostnameOverride": "a", "hostNetwork": True}, "hostnameOverride: Forbidden"),
    ({"hostnameOverride": "a", "setHostnameAsFQDN": True}, "hostnameOverride: Forbidden"),
    ({"hostnameOverride": "Not-RFC1123"}, "hostnameOverride: Invalid"),
    ({"containers": [container(env=FROM_FILE)]}, "volumeName: Not found"),
    (
        {"containers": [container(env=FROM_FILE)], "volumes": [{"name": "v", "secret": {"secretName": "s"}}]},
        "of type emptyDir",
    ),
    ({"containers": [container(restartPolicyRules=[{"action": "Restart"}])]}, "must specify restartPolicy"),
    (
        {"resources": {"limits": CPU}, "containers": [container(resources={"limits": {"cpu": "2"}})]},
        "pod limits of 1",
    ),
    (
        {
            "resources": {"requests": CPU},
            "containers": [container(n, resources={"requests": CPU}) for n in "ab"],
        },
        "requests of 2",
    ),
)


async def test_pod_fields_from_recent_kubernetes_versions_are_validated_and_defaulted(api, account, pod):
    for spec, message in INVALID_PODS:
        assert message in (await api.post(PODS, pod("p", **spec), 422))["message"]
    limits = {"cpu": "1", "memory": "1Gi"}
    both = [container("a"), container("b")]
    init_containers = [container("i", restartPolicy="Never")]
    created = await api.post(
        PODS,
        pod(
            "p",
            resources={"limits": limits},
            containers=both,
            initContainers=init_containers,
            terminationGracePeriodSeconds=-1,
        ),
    )
    assert (created["spec"]["resources"]["requests"], created["status"]["qosClass"]) == (limits, "Guaranteed")
    assert created["spec"]["terminationGracePeriodSeconds"] == 1
    refused = await api.patch(f"{PODS}/p/resize", {"spec": {"containers": both[::-1]}}, 422)
    reason = "Forbidden: containers may not be renamed or reordered on resize"
    assert f"spec.containers[0].name: {reason}, spec.containers[1].name: {reason}" in refused["message"]
    await api.post(
        "/api/v1/namespaces/default/services", {"metadata": {"name": "1st"}, "spec": {"ports": [{"port": 1}]}}
    )


async def test_put_request_creates_missing_roles_and_limit_ranges(api):
    await api.put("/apis/rbac.authorization.k8s.io/v1/clusterroles/r", {"metadata": {"name": "r"}}, 201)
    await api.put("/api/v1/namespaces/default/limitranges/l", {"metadata": {"name": "l"}}, 201)


async def test_custom_resource_can_be_applied_after_schema_gains_list_keys_and_cel_rules(api):
    async def apply(code, *values):
        body = {
            "apiVersion": "a.io/v1",
            "kind": "X",
            "list": [{"key": str(n), "v": v} for n, v in enumerate(values)],
        }
        await api.patch("/apis/a.io/v1/xs/a?fieldManager=me", body, code, kind="apply-patch+yaml")

    async def define(method, path, schema):
        version = {
            "name": "v1",
            "served": True,
            "storage": True,
            "schema": {"openAPIV3Schema": {"type": "object", **schema}},
        }
        spec = {
            "group": "a.io",
            "scope": "Cluster",
            "names": {"plural": "xs", "kind": "X"},
            "versions": [version],
        }
        await method(
            f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions{path}",
            {"metadata": {"name": "xs.a.io"}, "spec": spec},
        )
        while (
            not (resource := api.server.scheme.by_path("a.io", "v1", "xs"))
            or schema.keys() - resource.custom.schema.keys()
        ):
            await asyncio.sleep(0.01)

    await define(api.post, "", {"x-kubernetes-preserve-unknown-fields": True})
    await apply(201, "old")
    checked = {"type": "string", "x-kubernetes-validations": [{"rule": 'self == "new"'}]}
    item = {"type": "object", "required": ["key"], "properties": {"key": {"type": "string"}, "v": checked}}
    keyed = {
        "type": "array",
        "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["key"],
        "items": item,
    }
    await define(api.patch, "/xs.a.io", {"properties": {"list": keyed}})
    await apply(200, "old", "new")
    await apply(422, "old", "old")


async def test_resource_metrics_are_read_only(api):
    for path in ("nodes", "namespaces/default/pods"):
        for method, name in (("POST", ""), ("DELETE", ""), ("PUT", "/a"), ("PATCH", "/a"), ("DELETE", "/a")):
            assert (await api.send(method, f"/apis/metrics.k8s.io/v1beta1/{path}{name}")).code == 405


async def test_qos_class_and_pod_level_resources_include_limit_range_defaults(api, account, pod):
    amounts = {"cpu": "1", "memory": "1Gi"}
    ranges = {"spec": {"limits": [{"type": "Container", "default": amounts}]}}
    some = [container("a", resources={"limits": amounts}), container("b")]
    spec = {"resources": {"requests": {"cpu": "3"}}, "containers": some}
    unlimited = await api.post(PODS, pod("before", **spec))
    assert unlimited["spec"]["resources"] == {"requests": {"cpu": "3", "memory": "1Gi"}}
    await api.put("/api/v1/namespaces/default/limitranges/l", {"metadata": {"name": "l"}, **ranges}, 201)
    assert (await api.post(PODS, pod("plain")))["status"]["qosClass"] == "Guaranteed"
    whole = {side: {"cpu": "3", "memory": "2Gi"} for side in ("requests", "limits")}
    assert (await api.post(PODS, pod("p", **spec)))["spec"]["resources"] == whole
    assert (await api.patch(f"{PODS}/p", {"spec": {"resources": None}}))["spec"]["resources"] == whole


async def test_service_with_external_ips_is_rejected_with_the_kubernetes_message(api):
    service = {"metadata": {"name": "s"}, "spec": {"ports": [{"port": 1}], "externalIPs": ["203.0.113.250"]}}
    refused = await api.post("/api/v1/namespaces/default/services", service, 403)
    assert "Use of external IPs is denied by admission control" in refused["message"]


async def test_admission_error_takes_precedence_over_resource_version_error_on_create(api, pod):
    body = pod("p", serviceAccountName="none")
    body["metadata"]["resourceVersion"] = "7"
    await api.post(PODS, body, 403)


async def test_managed_fields_in_protobuf_are_json_with_sorted_keys(api, account, pod):
    await api.post(PODS, pod("p", containers=[container(name, resources={"requests": CPU}) for name in "ba"]))
    for status in (
        {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
        {"hostIP": "10.0.0.2", "phase": "Running", "conditions": [{"type": "A", "status": "True"}]},
    ):
        await api.patch(f"{PODS}/p/status", {"status": status}, kind=STRATEGIC)
    larger = container("b", resources={"requests": {"memory": "1Gi", "cpu": "2"}})
    result = await api.patch(f"{PODS}/p/resize", {"spec": {"containers": [larger]}}, kind=STRATEGIC)
    body = (await api.send("GET", f"{PODS}/p", accept="application/vnd.kubernetes.protobuf")).body
    for entry in result["metadata"]["managedFields"]:
        assert msgspec.json.encode(entry["fieldsV1"], order="sorted") in body


async def test_fields_added_by_admission_have_no_field_manager(api, account, pod):
    created = await api.post(PODS, pod("p"))
    (entry,) = created["metadata"]["managedFields"]
    for name in ("tolerations", "volumes", "serviceAccountName"):
        assert name in created["spec"]
        assert f"f:{name}" not in entry["fieldsV1"]["f:spec"]


async def test_pod_status_update_changes_allowed_metadata_and_syncs_pod_ip_with_pod_ips(
    api, account, pod, deployment
):
    owners = [{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"}]
    meta = {"finalizers": ["a.io/b"], "ownerReferences": owners}
    await api.post(f"{APPS}/deployments", deployment("d"))
    result = await api.patch(f"{APPS}/deployments/d/status", {"metadata": meta})
    assert meta.items() <= result["metadata"].items()
    await api.post(PODS, pod("p"))
    await api.patch(f"{PODS}/p/status", {"metadata": {"finalizers": ["a b"]}}, 422)
    result = await api.patch(
        f"{PODS}/p/status", {"metadata": meta, "status": {"podIPs": [{"ip": "10.0.0.1"}]}}
    )
    assert (meta.keys() & result["metadata"].keys(), result["status"]["podIP"]) == (
        {"finalizers"},
        "10.0.0.1",
    )
    result = await api.patch(f"{PODS}/p/status", {"status": {"podIP": "10.0.0.2"}})
    assert result["status"]["podIPs"] == [{"ip": "10.0.0.2"}]


async def test_lease_update_requires_a_resource_version(api):
    path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l"
    lease = {"metadata": {"name": "l"}}
    created = await api.put(path, lease, 201)
    assert "must be specified for an update" in (await api.put(path, lease, 422))["message"]
    await api.put(path, created)
