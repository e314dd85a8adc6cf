"""Tests of the OpenAPI v2 document in JSON and in protobuf."""

from edgekube.lib.formats.protobuf import records
from tests.support.apiserver.custom_resources import DEFINITIONS, definition, until

GNOSTIC = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"


def fields(data):
    found = {}
    for number, _, value in records(memoryview(data)):
        found.setdefault(number, []).append(bytes(value) if isinstance(value, memoryview) else value)
    return found


async def test_openapi_v2_json_describes_built_in_kinds_and_operations(api):
    tree = await api.get("/openapi/v2")
    pod = tree["definitions"]["io.k8s.api.core.v1.Pod"]
    assert pod["x-kubernetes-group-version-kind"] == [{"group": "", "version": "v1", "kind": "Pod"}]
    assert pod["properties"]["spec"]["$ref"] == "#/definitions/io.k8s.api.core.v1.PodSpec"
    assert "allOf" not in str(pod)
    create = tree["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments"]["post"]
    assert (create["operationId"], create["tags"]) == ("createAppsV1NamespacedDeployment", ["apps_v1"])
    assert create["parameters"][0]["schema"] == {"$ref": "#/definitions/io.k8s.api.apps.v1.Deployment"}


async def test_openapi_v2_protobuf_has_the_same_paths_and_definitions_as_json(api):
    tree = await api.get("/openapi/v2")
    response = await api.send("GET", "/openapi/v2", accept=GNOSTIC)
    assert response.content_type == GNOSTIC
    document = fields(response.body)
    assert document[1] == [b"2.0"]
    assert [fields(entry)[1][0].decode() for entry in fields(document[8][0])[2]] == list(tree["paths"])
    named = [fields(entry) for entry in fields(document[9][0])[1]]
    found = {entry[1][0].decode(): fields(entry[2][0]) for entry in named}
    assert found.keys() == tree["definitions"].keys()
    pod = found["io.k8s.api.core.v1.Pod"]
    assert pod[22] == [b"\n\x06object"]
    properties = {fields(entry)[1][0].decode() for entry in fields(pod[25][0])[1]}
    assert properties == tree["definitions"]["io.k8s.api.core.v1.Pod"]["properties"].keys()
    tag = dict(response.headers)["ETag"]
    assert (await api.send("GET", "/openapi/v2", accept=GNOSTIC, if_none_match=tag)).code == 304


async def test_openapi_v2_omits_properties_of_a_kind_that_preserves_unknown_fields(api):
    schema = {
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": True,
        "properties": {"spec": {"type": "object", "properties": {"size": {"type": "integer"}}}},
    }
    for plural, preserved in (
        ("anythings", schema),
        ("somethings", {**schema, "x-kubernetes-preserve-unknown-fields": None}),
    ):
        crd = definition(
            schema={"openAPIV3Schema": {name: value for name, value in preserved.items() if value}},
            subresources={},
            selectableFields=[],
        )
        crd["metadata"]["name"] = f"{plural}.example.com"
        crd["spec"]["names"] = {"plural": plural, "kind": plural.title()}
        await api.post(DEFINITIONS, crd)

    async def published_definitions():
        found = (await api.get("/openapi/v2"))["definitions"]
        return found if "com.example.v1.Somethings" in found else None

    found = await until(published_definitions)
    kind = {"group": "example.com", "version": "v1", "kind": "Anythings"}
    assert found["com.example.v1.Anythings"] == {"type": "object", "x-kubernetes-group-version-kind": [kind]}
    assert "spec" in found["com.example.v1.Somethings"]["properties"]
