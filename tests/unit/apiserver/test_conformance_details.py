"""Details that Kubernetes' end-to-end suite and its clients rely on."""

import asyncio

import msgspec
import pytest

from edgekube.api.helpers.node_features import DECLARED_FEATURES
from edgekube.api.kinds import core_v1
from edgekube.api.validation import update

PODS, MAPS = (f"/api/v1/namespaces/default/{plural}" for plural in ("pods", "configmaps"))
APPS = "/apis/apps/v1/namespaces/default"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
STRATEGIC = "strategic-merge-patch+json"


def container(name="c", **more):
    return {"name": name, "image": "x:1", **more}


async def test_a_status_is_written_as_go_writes_it(api):
    assert (await api.send("GET", f"{MAPS}/<a>")).body == (
        rb'{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"configmaps \"\u003ca\u003e\" not found",'
        rb'"reason":"NotFound","details":{"name":"\u003ca\u003e","kind":"configmaps"},"code":404}' + b"\n"
    )
    assert (
        "invalid timeout specified in the request URL"
        in (await api.get("/version?timeout=foo", 400))["message"]
    )
    await api.get(f"{MAPS}?timeout=1m0s")


async def test_items_of_lists_have_no_kind(api, config_map):
    made = []
    for name in "abc":
        one = await api.post(MAPS, config_map(name))
        made.append({"metadata": one["metadata"]})
        listed = await api.send("GET", MAPS)
        assert msgspec.json.decode(listed.body)["items"] == made
        assert (b"".join(listed.slices(2)), listed.length) == (listed.body, len(listed.body))


async def test_strict_decoding_names_fields_in_the_order_of_the_document(api):
    body = b'{"spec":{"unknownField":"foo","replicas":2,"replicas":3,"other":1,"other":2}}'
    found = await api.post(f"{APPS}/deployments?fieldValidation=Strict", body, 400)
    told = 'unknown field "spec.unknownField", duplicate field "spec.replicas", unknown field "spec.other"'
    assert found["message"].endswith(f"strict decoding error: {told}")


@pytest.mark.looptime
async def test_a_continue_token_ends_by_age_and_the_list_goes_on_at_a_newer_version(api, config_map):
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


async def test_a_custom_resource_is_defaulted_and_validated_in_the_version_it_is_written_in(api):
    def version(name, most, required=(), **more):
        properties = {"size": {"type": "integer", "maximum": most, "default": most}, **more}
        schema = {"type": "object", "properties": properties, "required": required}
        return {"name": name, "served": True, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}}

    versions = [version("v1", 5), version("v2", 9, ["new"], new={"type": "string"}), version("v3", 2)]
    spec = {"group": "a.io", "scope": "Cluster", "names": {"plural": "xs", "kind": "X"}, "versions": versions}
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    await api.post(definitions, {"metadata": {"name": "xs.a.io"}, "spec": spec})
    while (await api.send("GET", "/apis/a.io/v2/xs")).code != 200:
        await asyncio.sleep(0.01)
    assert (await api.get(f"{definitions}/xs.a.io"))["status"]["observedGeneration"] == 1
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


async def test_a_daemon_set_counts_the_generations_of_its_template(api, deployment):
    path = f"{APPS}/daemonsets"
    found = (
        await api.post(path, {**deployment("d"), "kind": "DaemonSet"}),
        await api.patch(f"{path}/d", {"metadata": {"annotations": None}, "spec": {"minReadySeconds": 1}}),
        await api.patch(f"{path}/d", {"spec": {"template": {"spec": {"hostname": "a"}}}}),
    )
    assert [
        one["metadata"]["annotations"]["deprecated.daemonset.template.generation"] for one in found
    ] == list("112")


async def test_a_job_that_ran_gets_other_resources_once_it_is_suspended_and_empty(api):
    template = {"spec": {"restartPolicy": "Never", "containers": [container()]}}
    await api.post(JOBS, {"metadata": {"name": "j"}, "spec": {"suspend": True, "template": template}})
    larger = {"spec": {"template": {"spec": {"containers": [container(resources={"limits": {"cpu": "2"}})]}}}}
    status = {"startTime": "2026-01-01T00:00:00Z", "conditions": [{"type": "Suspended", "status": "True"}]}
    for active, code in ((1, 422), (0, 200)):
        await api.patch(f"{JOBS}/j/status", {"status": {**status, "active": active}})
        await api.patch(f"{JOBS}/j", larger, code)


async def test_a_pod_and_its_node(api, account, pod):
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


async def test_what_was_stored_before_a_rule_can_still_be_changed(api, account, pod):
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


REFUSED_PODS = (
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


async def test_newer_fields_of_pods(api, account, pod):
    for spec, words in REFUSED_PODS:
        assert words in (await api.post(PODS, pod("p", **spec), 422))["message"]
    limits = {"cpu": "1", "memory": "1Gi"}
    both = [container("a"), container("b")]
    once = [container("i", restartPolicy="Never")]
    made = await api.post(
        PODS,
        pod(
            "p",
            resources={"limits": limits},
            containers=both,
            initContainers=once,
            terminationGracePeriodSeconds=-1,
        ),
    )
    assert (made["spec"]["resources"]["requests"], made["status"]["qosClass"]) == (limits, "Guaranteed")
    assert made["spec"]["terminationGracePeriodSeconds"] == 1
    refused = await api.patch(f"{PODS}/p/resize", {"spec": {"containers": both[::-1]}}, 422)
    why = "Forbidden: containers may not be renamed or reordered on resize"
    assert f"spec.containers[0].name: {why}, spec.containers[1].name: {why}" in refused["message"]
    await api.post(
        "/api/v1/namespaces/default/services", {"metadata": {"name": "1st"}, "spec": {"ports": [{"port": 1}]}}
    )


async def test_put_creates_roles_and_limit_ranges(api):
    await api.put("/apis/rbac.authorization.k8s.io/v1/clusterroles/r", {}, 201)
    await api.put("/api/v1/namespaces/default/limitranges/l", {}, 201)


async def test_an_applied_resource_outlives_a_schema_that_gives_its_list_keys_and_rules(api):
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
            not (row := api.server.scheme.by_path("a.io", "v1", "xs"))
            or schema.keys() - row.custom.schema.keys()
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


async def test_qos_class_and_pod_level_defaults_follow_from_what_admission_adds(api, account, pod):
    amounts = {"cpu": "1", "memory": "1Gi"}
    ranges = {"spec": {"limits": [{"type": "Container", "default": amounts}]}}
    some = [container("a", resources={"limits": amounts}), container("b")]
    spec = {"resources": {"requests": {"cpu": "3"}}, "containers": some}
    unlimited = await api.post(PODS, pod("before", **spec))
    assert unlimited["spec"]["resources"] == {"requests": {"cpu": "3", "memory": "1Gi"}}
    await api.put("/api/v1/namespaces/default/limitranges/l", ranges, 201)
    assert (await api.post(PODS, pod("plain")))["status"]["qosClass"] == "Guaranteed"
    whole = {side: {"cpu": "3", "memory": "2Gi"} for side in ("requests", "limits")}
    assert (await api.post(PODS, pod("p", **spec)))["spec"]["resources"] == whole
    assert (await api.patch(f"{PODS}/p", {"spec": {"resources": None}}))["spec"]["resources"] == whole


async def test_external_ips_are_refused_in_the_words_that_clients_know(api):
    service = {"metadata": {"name": "s"}, "spec": {"ports": [{"port": 1}], "externalIPs": ["203.0.113.250"]}}
    refused = await api.post("/api/v1/namespaces/default/services", service, 403)
    assert "Use of external IPs is denied by admission control" in refused["message"]


async def test_admission_refuses_a_create_before_its_resource_version_does(api, pod):
    body = pod("p", serviceAccountName="none")
    body["metadata"]["resourceVersion"] = "7"
    await api.post(PODS, body, 403)


async def test_managed_fields_in_protobuf_are_the_bytes_that_go_makes_of_the_json(api, account, pod):
    await api.post(PODS, pod("p", containers=[container(name, resources={"requests": CPU}) for name in "ba"]))
    for status in (
        {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
        {"hostIP": "10.0.0.2", "phase": "Running", "conditions": [{"type": "A", "status": "True"}]},
    ):
        await api.patch(f"{PODS}/p/status", {"status": status}, kind=STRATEGIC)
    larger = container("b", resources={"requests": {"memory": "1Gi", "cpu": "2"}})
    found = await api.patch(f"{PODS}/p/resize", {"spec": {"containers": [larger]}}, kind=STRATEGIC)
    body = (await api.send("GET", f"{PODS}/p", accept="application/vnd.kubernetes.protobuf")).body
    for entry in found["metadata"]["managedFields"]:
        assert msgspec.json.encode(entry["fieldsV1"], order="sorted") in body


async def test_what_admission_adds_belongs_to_nobody(api, account, pod):
    made = await api.post(PODS, pod("p"))
    (entry,) = made["metadata"]["managedFields"]
    for name in ("tolerations", "volumes", "serviceAccountName"):
        assert name in made["spec"]
        assert f"f:{name}" not in entry["fieldsV1"]["f:spec"]


async def test_what_a_write_to_status_changes(api, account, pod, deployment):
    owners = [{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"}]
    meta = {"finalizers": ["a.io/b"], "ownerReferences": owners}
    await api.post(f"{APPS}/deployments", deployment("d"))
    found = await api.patch(f"{APPS}/deployments/d/status", {"metadata": meta})
    assert meta.items() <= found["metadata"].items()
    await api.post(PODS, pod("p"))
    await api.patch(f"{PODS}/p/status", {"metadata": {"finalizers": ["a b"]}}, 422)
    found = await api.patch(
        f"{PODS}/p/status", {"metadata": meta, "status": {"podIPs": [{"ip": "10.0.0.1"}]}}
    )
    assert (meta.keys() & found["metadata"].keys(), found["status"]["podIP"]) == ({"finalizers"}, "10.0.0.1")
    found = await api.patch(f"{PODS}/p/status", {"status": {"podIP": "10.0.0.2"}})
    assert found["status"]["podIPs"] == [{"ip": "10.0.0.2"}]


async def test_a_lease_is_not_replaced_unseen(api):
    path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l"
    lease = {"metadata": {"name": "l"}}
    made = await api.put(path, lease, 201)
    assert "must be specified for an update" in (await api.put(path, lease, 422))["message"]
    await api.put(path, made)
