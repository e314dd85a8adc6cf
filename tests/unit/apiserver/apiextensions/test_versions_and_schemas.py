"""Tests of custom resources whose definitions change, or have versions with different schemas.

The expected results are those of kube-apiserver. See tests/system/kubernetes/validation/test_sequences.py.
"""

import pytest

from tests.support.apiserver.custom_resources import DEFINITIONS, WIDGETS, define, definition, until, widget

DEFINITION = f"{DEFINITIONS}/widgets.example.com"
V1 = f"{WIDGETS}/w"
V2 = V1.replace("/v1/", "/v2/")
TEXT = {"type": "string"}
TEXTS = {"type": "object", "additionalProperties": TEXT}


def version(name, **fields):
    spec = {"type": "object", "properties": {"size": {"type": "integer"}, **fields}}
    schema = {"type": "object", "properties": {"spec": spec, "status": TEXTS}}
    return {"name": name, "served": True, "storage": False, "schema": {"openAPIV3Schema": schema}}


def crd(storage, *others, kind="Widget", **names):
    tree = definition()
    tree["metadata"]["name"] = f"{kind.lower()}s.example.com"
    tree["spec"]["names"] = {"kind": kind, "plural": f"{kind.lower()}s", **names}
    tree["spec"]["versions"] = [storage | {"storage": True}, *others]
    return tree


async def status_with(api, predicate):
    async def check():
        status = (await api.get(DEFINITION))["status"]
        return predicate(status) and status

    return await until(check)


async def redefine(api, *versions):
    changed = await api.patch(DEFINITION, crd(*versions))
    await status_with(api, lambda status: status["observedGeneration"] == changed["metadata"]["generation"])
    return changed


async def apply(api, manager, *, code=200, path=V1, **spec):
    tree = widget() | {"apiVersion": "/".join(path.split("/")[2:4]), "spec": spec}
    return await api.patch(f"{path}?fieldManager={manager}", tree, code, kind="apply-patch+yaml")


async def test_group_prefers_its_best_version_whichever_definition_came_first(api):
    await define(api, crd(version("v1alpha1"), kind="Gadget"))
    await define(api, crd(version("v1alpha1"), version("v1")))
    assert (await api.get("/apis/example.com"))["preferredVersion"]["version"] == "v1"
    found = await api.get(
        "/apis", accept="application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    )
    groups = {each["metadata"]["name"]: each["versions"] for each in found["items"]}
    assert [each["version"] for each in groups["example.com"]] == ["v1", "v1alpha1"]
    assert list(groups)[-2:] == ["example.com", "metrics.k8s.io"]


async def test_controllers_find_a_better_version_first_although_it_was_added_later(api):
    await define(api, crd(version("v1")))
    await redefine(api, version("v1"), version("v2"))
    assert [each.version for each in api.server.scheme if each.custom] == ["v2", "v1"]


async def test_definition_gets_a_name_when_its_holder_is_deleted(api):
    await define(api, crd(version("v1") | {"served": False}, kind="Gadget", shortNames=["x"]))
    await api.post(DEFINITIONS, crd(version("v1"), shortNames=["x"]))
    waiting = await status_with(api, lambda status: status.get("conditions"))
    assert waiting["conditions"][0]["reason"] == "ShortNamesConflict"
    assert waiting["acceptedNames"]["kind"] == "Widget"
    deleted = await api.delete(f"{DEFINITIONS}/gadgets.example.com")
    assert deleted["status"]["conditions"][-1]["reason"] == "InstanceDeletionPending"
    await status_with(api, lambda status: status["acceptedNames"].get("shortNames"))
    await api.post(WIDGETS, widget())


async def test_reads_omit_the_fields_that_the_current_schema_of_their_version_lacks(api):
    await define(api, crd(version("v1", note=TEXT), version("v2")))
    assert (await api.post(WIDGETS, widget(note="a")))["spec"] == {"size": 1, "note": "a"}
    assert (await api.get(V2))["spec"] == {"size": 1}
    await redefine(api, version("v1"))
    assert (await api.get(V1))["spec"] == {"size": 1}


async def test_object_has_the_defaults_of_its_stored_version_until_it_is_written_back(api):
    await define(api, crd(version("v1", note=TEXT)))
    await api.post(WIDGETS, widget())
    changed = await redefine(api, version("v2", note=TEXT | {"default": "a"}), version("v1", note=TEXT))
    assert changed["status"]["storedVersions"] == ["v1", "v2"]
    assert "note" not in (await api.get(V2))["spec"]
    assert (await api.patch(V1, {}))["spec"]["note"] == "a"
    stored = await api.patch(V1, {})
    assert await api.patch(V1, {}) == stored


async def test_each_version_has_its_own_status_subresource(api):
    await define(api, crd(version("v1"), version("v2") | {"subresources": {"status": {}}}))
    await api.post(WIDGETS, widget())
    change = {"status": {"phase": "Up"}}
    assert "status" not in await api.patch(V2, change)
    assert (await api.patch(V1, change))["metadata"]["generation"] == 2


async def test_null_in_a_list_gets_the_default_and_null_in_a_map_is_removed(api):
    await define(api, crd(version("v1", env=TEXTS, tags={"type": "array", "items": TEXT | {"default": "t"}})))
    created = await api.post(WIDGETS, widget(env={"a": None}, tags=[None]))
    assert created["spec"] == {"size": 1, "env": {}, "tags": ["t"]}


async def test_schema_can_restrict_the_name(api):
    restricted = version("v1")
    metadata = {"type": "object", "properties": {"name": TEXT | {"pattern": "^w"}}}
    restricted["schema"]["openAPIV3Schema"]["properties"]["metadata"] = metadata
    await define(api, crd(restricted))
    await api.post(WIDGETS, widget("w"))
    assert "should match" in (await api.post(WIDGETS, widget("x"), 422))["message"]


async def test_scale_requires_valid_replicas(api):
    scale = {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}
    await define(api, crd(version("v1"), version("v2") | {"subresources": {"scale": scale}}))
    await api.post(WIDGETS, widget())
    assert (await api.get(f"{V2}/scale"))["spec"] == {"replicas": 1}
    assert "non-negative" in (await api.patch(V2, {"spec": {"size": -1}}, 422))["message"]
    await api.patch(V2, {"spec": {"size": None}})
    assert "does not exist" in (await api.get(f"{V2}/scale", 500))["message"]


async def test_failed_request_has_the_deprecation_warning(api):
    await define(api, crd(version("v1") | {"deprecated": True, "deprecationWarning": "old"}))
    assert ("Warning", '299 - "old"') in (await api.send("GET", V1)).headers


async def test_apply_sets_the_order_of_its_list_items(api):
    await define(
        api, crd(version("v1", tags={"type": "array", "items": TEXT, "x-kubernetes-list-type": "set"}))
    )
    await apply(api, "one", code=201, tags=["a", "b"])
    assert (await apply(api, "one", tags=["b", "a"]))["spec"]["tags"] == ["b", "a"]


async def test_applied_null_keeps_the_entries_of_other_managers(api):
    await define(api, crd(version("v1", env=TEXTS)))
    await apply(api, "one", code=201, env={"a": "1"})
    assert (await apply(api, "two", env=None))["spec"]["env"] == {"a": "1"}


async def test_owner_of_an_entry_owns_a_map_that_becomes_atomic(api):
    await define(api, crd(version("v1", env=TEXTS)))
    await apply(api, "one", code=201, env={"a": "1"})
    await redefine(api, version("v1", env=TEXTS | {"x-kubernetes-map-type": "atomic"}))
    assert ".spec.env" in (await apply(api, "two", code=409, env={"b": "2"}))["message"]


async def test_apply_in_another_version_keeps_the_defaults_of_the_first(api):
    await define(api, crd(version("v2", note=TEXT), version("v1", note=TEXT | {"default": "a"})))
    await apply(api, "one", code=201, size=1)
    assert (await apply(api, "one", path=V2, size=2))["spec"] == {"size": 2, "note": "a"}


async def test_apply_refuses_an_undeclared_field_inside_an_atomic_list(api):
    parts = {"type": "array", "items": {"type": "object", "properties": {"id": TEXT}}}
    await define(api, crd(version("v1", parts=parts)))
    await apply(api, "one", code=201, parts=[{"id": "a"}])
    assert "not declared" in (await apply(api, "one", code=400, parts=[{"other": "a"}]))["message"]


@pytest.mark.parametrize(
    ("path", "note"),
    [("/openapi/v2", {}), ("/openapi/v3/apis/example.com/v1", TEXT | {"nullable": True})],
)
async def test_openapi_has_the_list_kind_and_allows_null(api, path, note):
    await define(api, crd(version("v1", note=TEXT | {"nullable": True}), listKind="Things"))
    document = await api.get(path)
    schemas = document.get("definitions") or document["components"]["schemas"]
    assert "com.example.v1.Things" in schemas
    assert schemas["com.example.v1.Widget"]["properties"]["spec"]["properties"]["note"] == note
