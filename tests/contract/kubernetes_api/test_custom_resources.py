"""Conformance tests for CRDs, field validation and admission policies ([sig-api-machinery])."""

import json

import pytest

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
POLICIES = "/apis/admissionregistration.k8s.io/v1"


def definition(unique, schema=None, **version):
    kind = f"Noxu{unique}"
    names = {"plural": f"{kind.lower()}s", "singular": kind.lower(), "kind": kind, "listKind": f"{kind}List"}
    shape = schema or {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    one = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": shape}, **version}
    return {
        "metadata": {"name": f"{names['plural']}.mygroup.example.com", "labels": {"e2e": unique}},
        "spec": {"group": "mygroup.example.com", "scope": "Namespaced", "names": names, "versions": [one]},
    }


class Custom:
    """An established CustomResourceDefinition and the API path of its objects."""

    def __init__(self, api, tree):
        self.api = api
        self.tree = tree
        self.path = api.collection_path("mygroup.example.com/v1", tree["spec"]["names"]["plural"])
        self.definition = f"{DEFINITIONS}/{tree['metadata']['name']}"

    def object(self, name, **content):
        return {
            "apiVersion": "mygroup.example.com/v1",
            "kind": self.tree["spec"]["names"]["kind"],
            "metadata": {"name": name},
            **content,
        }


@pytest.fixture
async def custom(api, unique):
    created = []

    async def establish(schema=None, **version):
        tree = definition(unique, schema, **version)
        await api.post(DEFINITIONS, tree)

        def established(found):
            return any(
                c["type"] == "Established" and c["status"] == "True"
                for c in found.get("status", {}).get("conditions") or ()
            )

        found = Custom(api, tree)
        await api.wait_for(found.definition, established)
        created.append(found)
        return found

    yield establish
    for found in created:
        await api.send("DELETE", found.definition)


async def test_creating_a_crd_serves_its_resource_and_deleting_it_removes_the_resource(api, custom):
    noxu = await custom()
    await api.post(noxu.path, noxu.object("a", content={"key": "value"}))
    assert (await api.get(f"{noxu.path}/a"))["content"] == {"key": "value"}
    await api.delete(noxu.definition)
    await api.wait_until_deleted(noxu.definition)
    await api.wait_until_deleted(noxu.path)


async def test_crds_can_be_listed_and_deleted_by_label_selector(api, unique):
    for number in range(3):
        await api.post(
            DEFINITIONS,
            definition(f"{unique}n{number}")
            | {
                "metadata": {
                    "name": f"noxu{unique}n{number}s.mygroup.example.com",
                    "labels": {"e2e-list": unique},
                }
            },
        )
    listed = await api.items(f"{DEFINITIONS}?labelSelector=e2e-list={unique}")
    assert len(listed) == 3
    await api.delete(f"{DEFINITIONS}?labelSelector=e2e-list={unique}")

    async def empty():
        return await api.items(f"{DEFINITIONS}?labelSelector=e2e-list={unique}") == []

    await api.until(empty)


async def test_crd_status_can_be_read_updated_and_patched(api, custom):
    noxu = await custom()
    condition = {"type": "StatusUpdate", "status": "True", "reason": "E2E", "message": "Set from a test"}
    await api.get(f"{noxu.definition}/status")
    await api.update(f"{noxu.definition}/status", lambda tree: tree["status"]["conditions"].append(condition))
    patched = await api.patch(f"{noxu.definition}/status", {"metadata": {"annotations": {"a": "b"}}})
    assert "StatusUpdate" in {c["type"] for c in patched["status"]["conditions"]}


async def test_crd_defaults_apply_to_requests_and_to_stored_objects(api, custom):
    props = {"a": {"type": "string", "default": "A"}, "b": {"type": "string"}}
    noxu = await custom({"type": "object", "properties": props})
    created = await api.post(noxu.path, noxu.object("a"))
    assert created["a"] == "A"
    assert "b" not in created

    def more(tree):
        tree["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["b"]["default"] = "B"

    await api.update(noxu.definition, more)
    shown = await api.wait_for(f"{noxu.path}/a", lambda tree: tree.get("b") == "B")
    assert shown["a"] == "A"
    patched = await api.patch(f"{noxu.path}/a", {"metadata": {"labels": {"x": "y"}}})
    assert (patched["a"], patched["b"]) == ("A", "B")


async def test_custom_resource_watch_delivers_added_and_deleted_events_in_order(api, custom):
    noxu = await custom()
    rv = (await api.get(noxu.path))["metadata"]["resourceVersion"]
    async with api.watch(noxu.path, resourceVersion=rv) as watch:
        for name in ("a", "b"):
            await api.post(noxu.path, noxu.object(name))
        for name in ("a", "b"):
            await api.delete(f"{noxu.path}/{name}")
        seen = [
            (event_type, tree["metadata"]["name"]) for event_type, tree in [await watch() for _ in range(4)]
        ]
    assert seen == [("ADDED", "a"), ("ADDED", "b"), ("DELETED", "a"), ("DELETED", "b")]


async def test_custom_resources_can_be_filtered_by_selectable_fields(api, custom):
    props = {"spec": {"type": "object", "properties": {"host": {"type": "string"}}}}
    noxu = await custom(
        {"type": "object", "properties": props}, selectableFields=[{"jsonPath": ".spec.host"}]
    )
    for name, host in (("a", "x"), ("b", "y")):
        await api.post(noxu.path, noxu.object(name, spec={"host": host}))
    assert [
        item["metadata"]["name"] for item in await api.items(f"{noxu.path}?fieldSelector=spec.host=y")
    ] == ["b"]


async def test_custom_resource_status_and_scale_subresources_change_only_their_own_fields(api, custom):
    numbers = {"type": "object", "properties": {"replicas": {"type": "integer"}}}
    schema = {"type": "object", "properties": {"spec": numbers, "status": numbers}}
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
    noxu = await custom(schema, subresources={"status": {}, "scale": scale})
    created = await api.post(noxu.path, noxu.object("a", spec={"replicas": 1}, status={"replicas": 9}))
    assert "status" not in created
    assert created["metadata"]["generation"] == 1
    patched = await api.patch(f"{noxu.path}/a/status", {"status": {"replicas": 1}, "spec": {"replicas": 7}})
    assert (patched["spec"], patched["status"], patched["metadata"]["generation"]) == (
        {"replicas": 1},
        {"replicas": 1},
        1,
    )
    scaled = await api.patch(f"{noxu.path}/a/scale", {"spec": {"replicas": 3}})
    assert (scaled["spec"], scaled["status"]) == ({"replicas": 3}, {"replicas": 1})


async def test_crd_schema_is_published_in_openapi_v3(api, custom):
    props = {
        "spec": {
            "type": "object",
            "description": "what is wanted",
            "properties": {"size": {"type": "integer"}},
        }
    }
    noxu = await custom({"type": "object", "properties": props})
    group = "apis/mygroup.example.com/v1"

    async def published():
        paths = (await api.get("/openapi/v3"))["paths"]
        if group not in paths:
            return None
        document = await api.get(paths[group]["serverRelativeURL"])
        kind = noxu.tree["spec"]["names"]["kind"]
        return next((s for n, s in document["components"]["schemas"].items() if n.endswith(f".{kind}")), None)

    schema = await api.until(published)
    assert schema["properties"]["spec"]["description"] == "what is wanted"


# ---- FieldValidation ----


async def test_unknown_fields_fail_strict_validation_and_cause_warnings_in_warn_mode(api):
    path = f"{api.base}/configmaps?fieldValidation="
    body = {"metadata": {"name": "a", "unknownMeta": 1}, "unknownField": 2}
    status = await api.post(f"{path}Strict", body, 400)
    assert (
        'strict decoding error: unknown field "metadata.unknownMeta", unknown field "unknownField"'
        in status["message"]
    )
    response, _ = await api.send("POST", f"{path}Warn", body)
    assert response.status == 201
    assert len(response.headers.getall("Warning")) == 2


async def test_strict_validation_reports_duplicate_and_unknown_fields_of_a_built_in_kind(api):
    text = (
        json.dumps({"metadata": {"name": "a"}, "foo": 1})[:-1] + ', "data": {"a": "b"}, "data": {"c": "d"}}'
    )
    status = await api.post(f"{api.base}/configmaps?fieldValidation=Strict", text, 400)
    assert 'duplicate field "data"' in status["message"]
    assert 'unknown field "foo"' in status["message"]


async def test_strict_validation_reports_unknown_and_duplicate_custom_resource_fields(api, custom):
    schema = {
        "type": "object",
        "properties": {"spec": {"type": "object", "properties": {"cronSpec": {"type": "string"}}}},
    }
    noxu = await custom(schema)
    good = noxu.object("a", spec={"cronSpec": "* * * * */5"})
    await api.post(f"{noxu.path}?fieldValidation=Strict", good)
    bad = noxu.object("b", spec={"cronSpec": "x", "extra": 1}, other=2)
    bad["metadata"]["unknownMeta"] = "x"
    status = await api.post(f"{noxu.path}?fieldValidation=Strict", bad, 400)
    for field in ("metadata.unknownMeta", "spec.extra", "other"):
        assert f'unknown field "{field}"' in status["message"]
    created = await api.post(f"{noxu.path}?fieldValidation=Ignore", bad)
    assert created["spec"] == {"cronSpec": "x"}
    text = json.dumps(noxu.object("c"))[:-1] + ', "spec": {"cronSpec": "a", "cronSpec": "b"}}'
    status = await api.post(f"{noxu.path}?fieldValidation=Strict", text, 400)
    assert 'duplicate field "spec.cronSpec"' in status["message"]


async def test_crd_that_preserves_unknown_fields_still_strictly_validates_metadata_and_duplicate_fields(
    api, custom
):
    noxu = await custom()
    await api.post(f"{noxu.path}?fieldValidation=Strict", noxu.object("a", anything={"goes": [1]}))
    text = json.dumps(noxu.object("b"))[:-1] + ', "x": 1, "x": 2}'
    status = await api.post(f"{noxu.path}?fieldValidation=Strict", text, 400)
    assert 'duplicate field "x"' in status["message"]
    embedded = noxu.object("c")
    embedded["metadata"]["unknownMeta"] = "x"
    status = await api.post(f"{noxu.path}?fieldValidation=Strict", embedded, 400)
    assert 'unknown field "metadata.unknownMeta"' in status["message"]


async def test_server_side_apply_rejects_unknown_custom_resource_fields(api, custom):
    schema = {
        "type": "object",
        "properties": {"spec": {"type": "object", "properties": {"cronSpec": {"type": "string"}}}},
    }
    noxu = await custom(schema)
    path = f"{noxu.path}/a?fieldManager=e2e&fieldValidation=Strict"
    created = await api.patch(path, noxu.object("a", spec={"cronSpec": "x"}), 201, "apply-patch+yaml")
    assert created["metadata"]["managedFields"][0]["operation"] == "Apply"
    bad = noxu.object("a", spec={"cronSpec": "x", "unknown": 1})
    await api.patch(path, bad, 400, "apply-patch+yaml")


# ---- ValidatingAdmissionPolicy ----


async def test_validating_admission_policy_rejects_deployments_that_violate_it(api, unique, pod):
    await api.patch(f"/api/v1/namespaces/{api.namespace}", {"metadata": {"labels": {unique: "true"}}})
    rules = [
        {"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}
    ]
    spec = {
        "matchConstraints": {"resourceRules": rules, "namespaceSelector": {"matchLabels": {unique: "true"}}},
        "variables": [
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "oddReplicas", "expression": "variables.replicas % 2 == 1"},
        ],
        "validations": [
            {
                "expression": "variables.replicas > 1",
                "messageExpression": "'wants more than ' + string(variables.replicas)",
            },
            {"expression": "variables.oddReplicas", "reason": "Forbidden"},
        ],
    }
    created = await api.post(
        f"{POLICIES}/validatingadmissionpolicies", {"metadata": {"name": unique}, "spec": spec}
    )
    assert created["spec"]["failurePolicy"] == "Fail"
    bound = {"policyName": unique, "validationActions": ["Deny"]}
    await api.post(
        f"{POLICIES}/validatingadmissionpolicybindings", {"metadata": {"name": unique}, "spec": bound}
    )
    path = api.collection_path("apps/v1", "deployments")

    def deployment(name, replicas):
        template = {"metadata": {"labels": {"a": "b"}}, "spec": pod("t")["spec"]}
        return {
            "metadata": {"name": name},
            "spec": {"replicas": replicas, "selector": {"matchLabels": {"a": "b"}}, "template": template},
        }

    try:
        assert "wants more than 1" in (await api.post(path, deployment("one", 1), 422))["message"]
        await api.post(path, deployment("two", 2), 403)
        await api.post(path, deployment("three", 3))
    finally:
        await api.delete(f"{POLICIES}/validatingadmissionpolicybindings/{unique}")
        await api.delete(f"{POLICIES}/validatingadmissionpolicies/{unique}")


async def test_admission_policy_with_an_invalid_cel_expression_is_rejected(api, unique):
    rules = [
        {"operations": ["CREATE"], "apiGroups": ["x.io"], "apiVersions": ["v1"], "resources": ["things"]}
    ]
    spec = {"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "object.spec.("}]}
    status = await api.post(
        f"{POLICIES}/validatingadmissionpolicies", {"metadata": {"name": unique}, "spec": spec}, 422
    )
    assert status["details"]["causes"][0]["field"] == "spec.validations[0].expression"


# ---- API aggregation ----


async def test_every_group_version_has_an_available_api_service(api):
    found = {
        item["metadata"]["name"]: item
        for item in await api.items("/apis/apiregistration.k8s.io/v1/apiservices")
    }
    for group in (await api.get("/apis"))["groups"]:
        for version in group["versions"]:
            if "mygroup" in group["name"]:
                continue
            one = found[f"{version['version']}.{group['name']}"]
            assert one["status"]["conditions"][0]["type"] == "Available"
    listed = await api.get("/apis/apiregistration.k8s.io/v1/apiservices/v1.apps/status")
    assert listed["status"]["conditions"][0]["status"] == "True"
