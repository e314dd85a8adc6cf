"""Tests of server-side apply on a custom resource that is served in two versions."""

from tests.support.apiserver.custom_resources import DEFINITIONS, SCHEMA, WIDGETS, define, definition, widget

BETA = WIDGETS.replace("/v1/", "/v1beta1/")
APPLY = "apply-patch+yaml"


async def define_two_versions(api):
    older = {"name": "v1beta1", "served": True, "storage": False, "schema": {"openAPIV3Schema": SCHEMA}}
    tree = definition()
    tree["spec"]["versions"].append(older)
    await define(api, tree)


def beta(**spec):
    return {**widget(**spec), "apiVersion": "example.com/v1beta1"}


async def owners(api):
    tree = await api.get(f"{WIDGETS}/w")
    return {
        (entry["manager"], entry["operation"], entry["apiVersion"]): entry["fieldsV1"]["f:spec"]
        for entry in tree["metadata"]["managedFields"]
    }


async def test_apply_in_one_api_version_removes_field_applied_in_another_api_version(api):
    await define_two_versions(api)
    await api.patch(f"{WIDGETS}/w?fieldManager=me", widget(title="red"), 201, kind=APPLY)
    applied = await api.patch(f"{BETA}/w?fieldManager=me", beta(), kind=APPLY)
    assert "title" not in applied["spec"]
    assert await owners(api) == {("me", "Apply", "example.com/v1beta1"): {"f:size": {}}}
    same = await api.patch(f"{BETA}/w?fieldManager=me", beta(), kind=APPLY)
    assert same["metadata"]["resourceVersion"] == applied["metadata"]["resourceVersion"]


async def test_each_field_manager_keeps_its_own_api_version(api):
    await define_two_versions(api)
    await api.patch(f"{BETA}/w?fieldManager=they", beta(title="red"), 201, kind=APPLY)
    status = await api.patch(f"{WIDGETS}/w?fieldManager=me", widget(title="blue"), 409, kind=APPLY)
    assert 'conflict with "they": .spec.title' in status["message"]
    await api.patch(f"{WIDGETS}/w?fieldManager=me&force=true", widget(title="blue"), kind=APPLY)
    assert await owners(api) == {
        ("me", "Apply", "example.com/v1"): {"f:size": {}, "f:title": {}},
        ("they", "Apply", "example.com/v1beta1"): {"f:size": {}},
    }
    gone = await api.patch(f"{WIDGETS}/w?fieldManager=me", widget(), kind=APPLY)
    assert "title" not in gone["spec"]


async def test_update_is_recorded_in_managed_fields_with_its_api_version(api):
    await define_two_versions(api)
    await api.post(f"{BETA}?fieldManager=maker", beta(title="red"))
    assert list(await owners(api)) == [("maker", "Update", "example.com/v1beta1")]
    await api.patch(f"{WIDGETS}/w?fieldManager=other", {"spec": {"title": "blue"}})
    assert await owners(api) == {
        ("maker", "Update", "example.com/v1beta1"): {".": {}, "f:color": {}, "f:size": {}},
        ("other", "Update", "example.com/v1"): {"f:title": {}},
    }


async def test_forced_apply_succeeds_when_api_version_of_another_field_manager_is_not_served(api):
    await define_two_versions(api)
    await api.patch(f"{BETA}/w?fieldManager=they", beta(title="red"), 201, kind=APPLY)
    await api.patch(f"{WIDGETS}/w?fieldManager=me", widget(), kind=APPLY)
    patch = [{"op": "replace", "path": "/spec/versions/1/served", "value": False}]
    await api.patch(f"{DEFINITIONS}/widgets.example.com", patch, kind="json-patch+json")
    found = await api.patch(f"{WIDGETS}/w?fieldManager=me&force=true", widget(title="blue"), kind=APPLY)
    assert found["spec"]["title"] == "blue"
