"""Tests of CustomResourceDefinitions (CRDs): serving, schema validation and deletion."""

import asyncio

import msgspec
import pytest

from tests.support.apiserver.custom_resources import (
    DEFINITIONS,
    SCHEMA,
    WIDGETS,
    define,
    definition,
    until,
    widget,
)


async def test_custom_resources_are_served_from_crd_creation_until_crd_deletion(api):
    await api.get(WIDGETS, 404)
    found = await define(api, definition())
    assert found["status"]["storedVersions"] == ["v1"]
    assert found["status"]["acceptedNames"]["listKind"] == "WidgetList"
    created = await api.post(WIDGETS, widget(parts=[{"id": "a"}], junk=1, free={"any": {"thing": 1}}))
    assert created["spec"] == {
        "size": 1,
        "color": "red",
        "parts": [{"id": "a", "count": 1}],
        "free": {"any": {"thing": 1}},
    }
    assert created["metadata"]["generation"] == 1
    changed = await api.patch(f"{WIDGETS}/w", {"spec": {"size": 2}, "status": {"size": 7}})
    assert changed["metadata"]["generation"] == 2
    assert "status" not in changed
    status = await api.patch(
        f"{WIDGETS}/w/status", {"status": {"size": 7, "selector": "a=b"}, "spec": {"size": 5}}
    )
    assert (status["spec"]["size"], status["status"]["size"], status["metadata"]["generation"]) == (2, 7, 2)
    scale = await api.get(f"{WIDGETS}/w/scale")
    assert (scale["spec"], scale["status"]) == ({"replicas": 2}, {"replicas": 7, "selector": "a=b"})
    scale["spec"]["replicas"] = 3
    await api.put(f"{WIDGETS}/w/scale", scale)
    assert (await api.get(f"{WIDGETS}/w"))["spec"]["size"] == 3
    await api.post(WIDGETS, widget("blue", color="blue"))
    chosen = await api.get(f"{WIDGETS}?fieldSelector=spec.color=blue")
    assert [item["metadata"]["name"] for item in chosen["items"]] == ["blue"]
    error = await api.patch(f"{WIDGETS}/w", {"spec": {"size": 3}}, 415, kind="strategic-merge-patch+json")
    assert error["message"].endswith(
        "json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
    )
    groups = await api.get("/apis/example.com/v1")
    assert {r["name"] for r in groups["resources"]} == {"widgets", "widgets/status", "widgets/scale"}
    await api.call("DELETE", f"{DEFINITIONS}/widgets.example.com", code=200)

    async def is_gone(path):
        return (await api.send("GET", path)).code == 404

    await until(lambda: is_gone(f"{DEFINITIONS}/widgets.example.com"))
    # The server stops serving the resource only after its controller has seen the deletion.
    await until(lambda: is_gone(WIDGETS))
    await api.get("/apis/example.com/v1", 404)
    # A new CRD with the same name starts without objects.
    await define(api, definition())
    assert (await api.get(WIDGETS))["items"] == []


INVALID_SPECS = [
    ({"size": 10}, "spec.size: Invalid value: 10: spec.size in body should be less than or equal to 9"),
    (
        {"size": "x"},
        'spec.size: Invalid value: "string": spec.size in body must be of type integer: "string"',
    ),
    ({"color": "green"}, 'spec.color: Unsupported value: "green": supported values: "red", "blue"'),
    ({"title": "A1"}, "spec.title: Invalid value: \"A1\": spec.title in body should match '^[a-z]+$'"),
    ({"title": "abcdef"}, "spec.title: Too long: may not be more than 5 bytes"),
    ({"title": "a"}, 'spec.title: Invalid value: "a": spec.title in body should be at least 2 chars long'),
    (
        {"port": True},
        'spec.port: Invalid value: "boolean": spec.port in body must be of type integer,string: "boolean"',
    ),
    ({"tags": ["a", "a"]}, 'spec.tags[1]: Duplicate value: "a"'),
    ({"parts": [{"id": "a"}, {"id": "a"}]}, 'spec.parts[1]: Duplicate value: {"id":"a"}'),
    ({"parts": [{}]}, "spec.parts[0].id: Required value"),
    ({"parts": [{"id": c} for c in "abcd"]}, "spec.parts: Too many: 4: must have at most 3 items"),
    (
        {"labels": {"a": 1}},
        'spec.labels.a: Invalid value: "integer": spec.labels.a in body must be of type string: "integer"',
    ),
    (
        {"since": "yesterday"},
        'spec.since: Invalid value: "yesterday": spec.since in body must be of type date-time: "yesterday"',
    ),
    (
        {"either": {}},
        (
            'spec.either: Invalid value: "": '
            '"spec.either" must validate one and only one schema (oneOf). Found none valid'
        ),
    ),
    ({"either": {"a": "x", "b": "y"}}, "Found 2 valid alternatives"),
]


@pytest.fixture
async def widget_api(api):
    await define(api, definition())
    return api


@pytest.mark.parametrize(("spec", "message"), INVALID_SPECS, ids=[str(row[0])[:30] for row in INVALID_SPECS])
async def test_custom_resource_that_violates_its_schema_is_rejected(widget_api, spec, message):
    status = await widget_api.post(WIDGETS, widget(**spec), 422)
    assert message in status["message"]
    assert status["details"]["causes"]


async def test_custom_resource_that_matches_its_schema_is_stored_unchanged(widget_api):
    spec = {
        "port": "http",
        "nothing": None,
        "since": "2026-01-01T00:00:00Z",
        "either": {"b": "y"},
        "labels": {"a": "b"},
    }
    created = await widget_api.post(WIDGETS, widget(**spec))
    assert created["spec"].items() >= spec.items()


async def test_unknown_custom_resource_field_is_an_error_with_strict_validation_else_a_warning(widget_api):
    status = await widget_api.post(f"{WIDGETS}?fieldValidation=Strict", widget(junk=1), 400)
    assert 'unknown field "spec.junk"' in status["message"]
    response = await widget_api.send("POST", WIDGETS, widget(junk=1))
    assert any(
        'unknown field \\"spec.junk\\"' in value for name, value in response.headers if name == "Warning"
    )


async def test_kubectl_get_output_for_a_custom_resource_has_the_additional_printer_columns(widget_api):
    await widget_api.post(WIDGETS, widget(size=4))
    ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    await widget_api.patch(f"{WIDGETS}/w/status", ready)
    table = await widget_api.get(WIDGETS, accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    assert [c["name"] for c in table["columnDefinitions"]] == ["Name", "Size", "Ready", "Age"]
    assert table["rows"][0]["cells"][:3] == ["w", 4, "True"]


async def test_kubectl_get_prints_the_default_columns_if_the_path_of_a_column_cannot_be_parsed(api):
    crd = definition()
    crd["spec"]["versions"][0]["additionalPrinterColumns"][0]["jsonPath"] = ".spec["
    await define(api, crd)
    await api.post(WIDGETS, widget())
    table = await api.get(WIDGETS, accept="application/json;as=Table;v=v1;g=meta.k8s.io")
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Age"]


async def test_custom_resource_watch_ends_when_the_crd_is_deleted(widget_api):
    response = await widget_api.send("GET", f"{WIDGETS}?watch=true&timeoutSeconds=60")
    seen = []

    async def follow():
        async for batch in response.events:
            seen.extend(
                (event.type, msgspec.json.decode(event.raw)["metadata"].get("name")) for event in batch
            )

    task = asyncio.create_task(follow())
    await widget_api.post(WIDGETS, widget())
    await widget_api.call("DELETE", f"{DEFINITIONS}/widgets.example.com", code=200)
    await asyncio.wait_for(task, 10)
    assert seen[:2] == [("ADDED", "w"), ("DELETED", "w")]


async def test_custom_resource_is_served_in_both_versions_and_survives_storage_version_change(api):
    older = {"name": "v1beta1", "served": True, "storage": False, "schema": {"openAPIV3Schema": SCHEMA}}
    tree = definition()
    tree["spec"]["versions"].append(older)
    await define(api, tree)
    beta = WIDGETS.replace("/v1/", "/v1beta1/")
    created = await api.post(beta, {**widget(), "apiVersion": "example.com/v1beta1"})
    assert created["apiVersion"] == "example.com/v1beta1"
    assert (await api.get(f"{WIDGETS}/w"))["apiVersion"] == "example.com/v1"
    listed = await api.get(beta)
    assert (listed["apiVersion"], listed["items"][0]["apiVersion"]) == (
        "example.com/v1beta1",
        "example.com/v1beta1",
    )
    patched = await api.patch(f"{beta}/w", {"spec": {"size": 5}})
    assert (patched["apiVersion"], patched["spec"]["size"]) == ("example.com/v1beta1", 5)
    status = await api.post(beta, widget("x"), 400)
    assert "does not match the expected API version" in status["message"]
    groups = await api.get("/apis/example.com")
    assert [v["version"] for v in groups["versions"]] == ["v1", "v1beta1"]
    # Stored objects stay readable when the storage version changes.
    patch = [{"op": "replace", "path": f"/spec/versions/{n}/storage", "value": bool(n)} for n in (0, 1)]
    await api.patch(f"{DEFINITIONS}/widgets.example.com", patch, kind="json-patch+json")

    async def both():
        return (await api.get(f"{DEFINITIONS}/widgets.example.com"))["status"]["storedVersions"] == [
            "v1",
            "v1beta1",
        ]

    await until(both)
    assert (await api.get(f"{WIDGETS}/w"))["spec"]["size"] == 5
    assert (await api.patch(f"{WIDGETS}/w", {"spec": {"size": 6}}))["apiVersion"] == "example.com/v1"


async def test_crd_with_conflicting_short_name_is_not_established(api):
    await define(api, definition())
    other = definition()
    other["metadata"]["name"] = "gadgets.example.com"
    other["spec"]["names"] = {"plural": "gadgets", "kind": "Gadget", "shortNames": ["wd"]}
    await api.post(DEFINITIONS, other)

    async def conditions():
        found = await api.get(f"{DEFINITIONS}/gadgets.example.com")
        return {c["type"]: (c["status"], c["reason"]) for c in found["status"]["conditions"]}

    assert await until(conditions) == {
        "NamesAccepted": ("False", "ShortNamesConflict"),
        "Established": ("False", "NotAccepted"),
    }
    await api.get("/apis/example.com/v1/namespaces/default/gadgets", 404)


INVALID_DEFINITIONS = [
    (lambda d: d["metadata"].update(name="x.example.com"), "metadata.name"),
    (lambda d: d["spec"].update(scope="Galaxy"), "spec.scope"),
    (lambda d: d["spec"]["versions"][0].update(storage=False), "spec.versions"),
    (lambda d: d["spec"]["versions"][0].update(schema={}), "spec.versions[0].schema.openAPIV3Schema"),
    (
        lambda d: d["spec"]["versions"][0].update(
            schema={"openAPIV3Schema": {"type": "object", "properties": {"a": {}}}}
        ),
        "spec.versions[0].schema.openAPIV3Schema.properties[a].type",
    ),
    (
        lambda d: d["spec"]["versions"][0].update(
            schema={"openAPIV3Schema": {"type": "object", "properties": {"a": {"type": "array"}}}}
        ),
        "spec.versions[0].schema.openAPIV3Schema.properties[a].items",
    ),
    (
        lambda d: d["spec"]["versions"][0].update(
            schema={
                "openAPIV3Schema": {"type": "object", "properties": {"a": {"type": "string", "pattern": "("}}}
            }
        ),
        "spec.versions[0].schema.openAPIV3Schema.properties[a].pattern",
    ),
    (
        lambda d: d["spec"]["versions"][0].update(
            additionalPrinterColumns=[{"name": "x", "type": "text", "jsonPath": ".a"}]
        ),
        "spec.versions[0].additionalPrinterColumns[0].type",
    ),
    (
        lambda d: d["spec"]["versions"][0].update(
            schema={
                "openAPIV3Schema": {
                    "type": "object",
                    "properties": {
                        "metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}
                    },
                }
            }
        ),
        "spec.versions[0].schema.openAPIV3Schema.properties[metadata]",
    ),
    (lambda d: d["spec"]["names"].update(plural="Widgets"), "spec.names.plural"),
]


@pytest.mark.parametrize(
    ("make_invalid", "field"), INVALID_DEFINITIONS, ids=[row[1] for row in INVALID_DEFINITIONS]
)
async def test_invalid_crd_is_rejected_and_the_error_names_the_field(api, make_invalid, field):
    tree = definition()
    make_invalid(tree)
    status = await api.post(DEFINITIONS, tree, 422)
    assert field in {cause["field"] for cause in status["details"]["causes"]}


def schema_with_rules(*rules, **properties):
    spec = {
        "type": "object",
        "x-kubernetes-validations": [{"rule": rule} for rule in rules],
        "properties": properties,
    }
    return {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}


@pytest.mark.parametrize(
    ("rule", "field"),
    [
        ("self.a > 1 && has(self.b)", "b"),
        ("self.?b.hasValue()", "b"),
        ("self.o.x == 1", "x"),
        ("self.free.x == 1", "x"),
        ("self.free.y == 1", ""),
        ("self.bare.x == 1", "x"),
        ("self.a__dash__b == 1", ""),
        ("[self].all(s, s.b == 1)", "b"),
        ("'self.b' == ''", ""),
    ],
)
async def test_crd_rule_that_references_an_undefined_field_is_rejected(api, rule, field):
    number = {"type": "integer"}
    free = {"type": "object", "properties": {"y": number}, "x-kubernetes-preserve-unknown-fields": True}
    inner = {"type": "object", "properties": {"y": number}}
    tree = definition(
        schema=schema_with_rules(
            rule, **{"a": number, "a-b": number, "o": inner, "free": free, "bare": {"type": "object"}}
        )
    )
    del tree["spec"]["versions"][0]["selectableFields"]
    found = await api.post(f"{DEFINITIONS}?dryRun=All", tree, code=422 if field else 201)
    if field:
        (cause,) = found["details"]["causes"]
        assert ": compilation failed: ERROR: <input>:1:" in cause["message"]
        assert f": undefined field '{field}'\n | {rule}\n | ." in cause["message"]


async def test_crd_rule_must_evaluate_to_a_boolean(api):
    tree = definition(schema=schema_with_rules("self.a + 1", a={"type": "integer"}))
    del tree["spec"]["versions"][0]["selectableFields"]
    found = await api.post(DEFINITIONS, tree, code=422)
    assert "cel expression must evaluate to a bool" in found["message"]


@pytest.mark.parametrize(
    ("path", "why"),
    [
        (".spec.unknown", "does not refer to a valid field"),
        (".spec.parts", "must point to a field of type"),
        (".metadata.name", "must not point to fields in metadata"),
        (".spec.tags[0]", "does not refer to a valid field"),
    ],
)
async def test_crd_with_invalid_selectable_field_is_rejected(api, path, why):
    status = await api.post(DEFINITIONS, definition(selectableFields=[{"jsonPath": path}]), code=422)
    assert why in status["message"]


async def test_cel_rules_are_skipped_when_custom_resource_has_a_type_error(api):
    tree = definition(schema=schema_with_rules("self.a > 1", a={"type": "integer", "minimum": 0}))
    del tree["spec"]["versions"][0]["selectableFields"]
    await define(api, tree)
    body = {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}}
    low = await api.post(WIDGETS, {**body, "spec": {"a": -1}}, code=422)
    assert [cause["field"] for cause in low["details"]["causes"]] == ["spec.a", "spec"]
    status = await api.post(WIDGETS, {**body, "spec": {"a": "x"}}, code=422)
    assert [cause["field"] for cause in status["details"]["causes"]] == ["spec.a", "<nil>"]
    assert "some validation rules were not checked because the object was invalid" in status["message"]


def with_spec(spec):
    schema = {"type": "object", "properties": {"spec": spec}}
    return definition(schema={"openAPIV3Schema": schema}, selectableFields=[])


def with_rule(schema, rule):
    return {**schema, "x-kubernetes-validations": [{"rule": rule}]}


async def test_crd_schema_that_became_stricter_is_enforced_only_on_fields_that_an_update_changes(api):
    def spec(number, text):
        parts = SCHEMA["properties"]["spec"]["properties"]["parts"]
        part = {**parts["items"], "properties": {"id": {"type": "string"}, "count": number}}
        fields = {"size": number, "parts": {**parts, "items": part}, "tags": {"type": "array", "items": text}}
        return with_spec({"type": "object", "properties": fields})

    async def is_strict():
        return (await api.send("POST", f"{WIDGETS}?dryRun=All", widget("new"))).code == 422

    await define(api, spec({"type": "integer"}, {"type": "string"}))
    old = {"id": "old", "count": 1}
    await api.post(WIDGETS, widget(parts=[old], tags=["bad"]))
    strict = spec({"type": "integer", "minimum": 5}, with_rule({"type": "string"}, "self != 'bad'"))
    await api.patch(f"{DEFINITIONS}/widgets.example.com", strict)
    await until(is_strict)
    for change, code in (
        ({"parts": [{"id": "new", "count": 5}, old]}, 200),
        ({"parts": [{"id": "other", "count": 1}]}, 422),
        ({"size": 2}, 422),
        ({"size": True}, 422),
        ({"size": 5}, 200),
        ({"tags": ["bad", "good"]}, 422),
    ):
        await api.patch(f"{WIDGETS}/w", {"spec": change}, code)


async def test_crd_rule_with_excessive_estimated_cost_is_rejected(api):
    text = {"type": "string"}
    numbers, texts = ({"type": "array", "items": item} for item in ({"type": "integer"}, text))
    pairs = "self.all(x, self.exists(y, x == y))"
    for spec, code in (
        (with_rule(numbers, "self.all(x, x == 5)"), 201),
        (with_rule(numbers, pairs), 422),
        (with_rule({**numbers, "maxItems": 1000}, pairs), 201),
        ({"type": "array", "items": with_rule(texts, "self.all(s, s == 'a')")}, 422),
        (with_rule(texts, "self.all(s, s.contains('a'))"), 422),
        (with_rule(text, "self.matches('^a')"), 201),
        ({"type": "array", "items": with_rule({**text, "maxLength": 10}, "self.contains('a')")}, 201),
    ):
        response = await api.post(f"{DEFINITIONS}?dryRun=All", with_spec(spec), code)
        assert (
            code == 201
            or "estimated rule cost exceeds budget by factor of more than 100x" in response["message"]
        )


async def test_unknown_metadata_fields_of_embedded_resources_are_rejected_or_pruned(api):
    embedded = {
        "type": "object",
        "x-kubernetes-embedded-resource": True,
        "x-kubernetes-preserve-unknown-fields": True,
    }
    await define(api, with_spec(embedded))
    tree = widget(apiVersion="v1", kind="Pod", metadata={"name": "p", "nmae": "p"})
    refused = await api.post(f"{WIDGETS}?fieldValidation=Strict", tree, 400)
    assert 'unknown field "spec.metadata.nmae"' in refused["message"]
    assert (await api.post(WIDGETS, tree))["spec"]["metadata"] == {"name": "p"}


async def test_crd_updated_with_put_still_gets_the_cleanup_finalizer_on_deletion(api):
    await define(api, definition())
    path = f"{DEFINITIONS}/widgets.example.com"
    await api.replace(path, definition())
    assert (await api.delete(path))["metadata"]["finalizers"] == [
        "customresourcecleanup.apiextensions.k8s.io"
    ]


async def test_custom_resource_updates_follow_kubernetes_rules_for_resource_version_and_metadata(api):
    await define(api, definition())
    await api.post(WIDGETS, widget() | {"metadata": {"name": "w", "labels": {"a": "b"}}})
    assert "must be specified for an update" in (await api.put(f"{WIDGETS}/w", widget(), 422))["message"]
    change = {"metadata": {"labels": None, "annotations": {"c": "d"}}, "status": {"size": 1}}
    meta = (await api.patch(f"{WIDGETS}/w/status", change))["metadata"]
    assert (meta["labels"], meta.get("annotations")) == ({"a": "b"}, None)


async def test_deprecated_crd_version_returns_a_warning(api):
    tree = definition(deprecated=True)
    tree["spec"]["versions"] += definition(name="v2", storage=False)["spec"]["versions"]
    await define(api, tree)
    warning = '299 - "example.com/v1 Widget is deprecated; use example.com/v2 Widget"'
    assert ("Warning", warning) in (await api.send("GET", WIDGETS)).headers
    assert "Warning" not in dict((await api.send("GET", WIDGETS.replace("v1", "v2"))).headers)


async def test_custom_resource_list_has_the_list_kind_from_the_crd(api):
    tree = definition()
    tree["spec"]["names"]["listKind"] = "Widgets"
    await define(api, tree)
    assert (await api.get(WIDGETS))["kind"] == "Widgets"


async def test_cel_rule_violation_in_an_unchanged_field_is_only_a_warning(api):
    await define(api, definition())
    await api.post(WIDGETS, widget())
    spec = {
        **SCHEMA["properties"]["spec"],
        "x-kubernetes-validations": [{"rule": "self.size > 1", "message": "small"}],
    }
    stricter = definition(schema={"openAPIV3Schema": {**SCHEMA, "properties": {"spec": spec}}})
    await api.patch(f"{DEFINITIONS}/widgets.example.com", stricter)

    async def warns():
        response = await api.send("PUT", f"{WIDGETS}/w", await api.get(f"{WIDGETS}/w"))
        assert response.code == 200
        return "small" in dict(response.headers).get("Warning", "")

    await until(warns)


def with_item_default(**default):
    item = {"type": "object", "properties": {"text": {"type": "string", **default}}}
    spec = {"type": "object", "properties": {"parts": {"type": "array", "items": item}}}
    return definition(
        schema={"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}, selectableFields=[]
    )


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
async def test_schema_defaults_cannot_multiply_the_size_of_a_custom_resource(api):
    await define(api, with_item_default())
    await api.post(WIDGETS, widget("stored", parts=[{}] * 1000))
    await api.post(WIDGETS, widget("small", parts=[{}]))
    await api.patch(
        f"{DEFINITIONS}/widgets.example.com", {"spec": with_item_default(default="x" * 10_000)["spec"]}
    )

    async def has_default():
        return (await api.get(f"{WIDGETS}/small"))["spec"]["parts"][0]

    await until(has_default)
    assert (await api.get(f"{WIDGETS}/stored"))["spec"]["parts"][0] == {}
    await api.delete(f"{WIDGETS}/stored")
    assert "default values" in (await api.post(WIDGETS, widget(parts=[{}] * 1000), 413))["message"]
