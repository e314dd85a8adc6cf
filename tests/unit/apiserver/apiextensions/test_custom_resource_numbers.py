"""Tests of numbers in custom resources.

Every object that a user may write must stay visible in lists and must be readable by Go clients.
"""

import pytest

from tests.support.apiserver.custom_resources import DEFINITIONS, WIDGETS, define, definition, until

FIELDS = {
    "size": {"type": "integer"},
    "a-b": {"type": "integer", "default": 4.0},
    "port": {"x-kubernetes-int-or-string": True},
    "ratio": {"type": "number", "x-kubernetes-validations": [{"rule": "self * 0.5 < 2.0"}]},
    "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
}
YAML = {"content_type": "application/yaml"}


def with_fields(fields, *selectable):
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}}
    paths = [{"jsonPath": f".spec.{name}"} for name in selectable]
    return definition(schema={"openAPIV3Schema": schema}, selectableFields=paths, subresources={})


@pytest.fixture(autouse=True)
async def widgets(api):
    await define(api, with_fields(FIELDS, "size", "a-b"))


async def selected(api, selector):
    return [
        item["metadata"]["name"] for item in (await api.get(f"{WIDGETS}?fieldSelector={selector}"))["items"]
    ]


async def test_whole_floats_in_custom_resources_are_stored_as_integers(api):
    spec = {"size": 2.0, "port": 3.0, "ratio": 2.0, "free": {"x": [1e3, 0.5, 2**63]}}
    await api.post(WIDGETS, {"metadata": {"name": "w"}, "spec": spec})
    stored = (await api.get(f"{WIDGETS}/w"))["spec"]
    assert repr([stored["size"], stored["port"], *stored["free"]["x"]]) == repr([2, 3, 1000, 0.5, 2.0**63])
    assert await selected(api, "spec.size=2") == await selected(api, "spec.a-b=4") == ["w"]


@pytest.mark.parametrize(
    ("spec", "code"),
    [
        ({"size": 2**63}, 422),
        ({"size": 1e19}, 422),
        ({"size": 10**400}, 400),
        ({"free": {"x": [-(10**400)]}}, 400),
    ],
    ids=range(4),
)
async def test_custom_resource_number_that_go_cannot_represent_is_rejected(api, spec, code):
    await api.post(WIDGETS, {"metadata": {"name": "w"}, "spec": spec}, code)
    await api.post(WIDGETS, {"metadata": {"name": "w"}})
    await api.patch(f"{WIDGETS}/w", {"spec": spec}, code)


@pytest.mark.parametrize("member", ["x: 0x{}", "? 0x{} : x"])
async def test_huge_hexadecimal_number_in_yaml_is_rejected(api, member):
    body = f"{{metadata: {{name: w}}, spec: {{free: {{{member.format('f' * 6000)}}}}}}}"
    assert (await api.send("POST", WIDGETS, body.encode(), **YAML)).code == 400


async def test_yaml_base_60_numbers_are_parsed_as_strings(api):
    await api.send(
        "POST", WIDGETS, b"metadata: {name: w}\nspec:\n free:\n  a: 22:22\n  b: =\n  c: 22", **YAML
    )
    assert (await api.get(f"{WIDGETS}/w"))["spec"]["free"] == {"a": "22:22", "b": "=", "c": 22}


@pytest.mark.parametrize(
    "old", [{"x": [1]}, {"x": {"y": {}}}, {"x": "text"}, {"x": {"y": 0.5}}], ids=range(4)
)
async def test_custom_resource_stays_listed_when_a_field_with_the_wrong_type_becomes_selectable(api, old):
    await api.post(WIDGETS, {"metadata": {"name": "w"}, "spec": {"free": old}})
    inner = {
        "type": "object",
        "properties": {"x": {"type": "object", "properties": {"y": {"type": "string"}}}},
    }
    await api.patch(
        f"{DEFINITIONS}/widgets.example.com", {"spec": with_fields({"free": inner}, "free.x.y")["spec"]}
    )

    async def is_selectable():
        return (await api.send("GET", f"{WIDGETS}?fieldSelector=spec.free.x.y=a")).code == 200

    await until(is_selectable)
    assert await selected(api, "spec.free.x.y!=a") == ["w"]
