"""Tests of the fieldValidation option for unknown and duplicate fields, and of applying a Scale."""

import json

import pytest

from edgekube.api.errors import BadRequest
from edgekube.apiserver.base.codec import from_json, from_yaml

DEFAULT = "/api/v1/namespaces/default"
MAPS = f"{DEFAULT}/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
BODY_WITH_DUPLICATES = (
    b'{"metadata":{"name":"a","labels":{"x":"1","x":"2"}},"data":{"k":"1"},"data":{"k":"2"},"foo":1}'
)
STRICT = (
    'strict decoding error: duplicate field "metadata.labels.x", duplicate field "data", unknown field "foo"'
)
YAML = b"""
apiVersion: v1
kind: ConfigMap
metadata:
  name: a
  labels: {x: "1", x: "2"}
data: {k: "1"}
data: {k: "2"}
foo: 1
"""


def warnings(response):
    return [value for name, value in response.headers if name == "Warning"]


@pytest.mark.parametrize("query", ["?fieldValidation=Strict", "?fieldValidation=Strict&dryRun=All"])
async def test_strict_field_validation_rejects_duplicate_and_unknown_fields(api, query):
    status = await api.post(MAPS + query, BODY_WITH_DUPLICATES, 400)
    assert status["message"].endswith(STRICT)


@pytest.mark.parametrize("query", ["?fieldValidation=Warn", ""])
async def test_default_field_validation_warns_about_duplicate_and_unknown_fields(api, query):
    response = await api.send("POST", MAPS + query, BODY_WITH_DUPLICATES)
    assert response.code == 201
    assert warnings(response) == [
        '299 - "duplicate field \\"metadata.labels.x\\""',
        '299 - "duplicate field \\"data\\""',
        '299 - "unknown field \\"foo\\""',
    ]
    result = json.loads(response.body)
    assert (result["data"], result["metadata"]["labels"]) == ({"k": "2"}, {"x": "2"})


async def test_field_validation_set_to_ignore_returns_no_warnings(api):
    response = await api.send("POST", f"{MAPS}?fieldValidation=Ignore", BODY_WITH_DUPLICATES)
    assert (response.code, warnings(response)) == (201, [])


async def test_field_validation_reports_duplicate_yaml_keys_with_line_numbers(api):
    sent = {"content_type": "application/yaml"}
    status = await api.post(f"{MAPS}?fieldValidation=Strict", YAML, 400, **sent)
    assert (
        'yaml: unmarshal errors:\n  line 6: key "x" already set in map\n  line 8: '
        'key "data" already set in map' in status["message"]
    )
    response = await api.send("POST", MAPS, YAML, **sent)
    assert '299 - "line 8: key \\"data\\" already set in map"' in warnings(response)
    assert json.loads(response.body)["data"] == {"k": "2"}


async def test_field_validation_reports_duplicate_keys_in_server_side_apply(api):
    path = f"{MAPS}/a?fieldManager=m&fieldValidation="
    status = await api.patch(f"{path}Strict", YAML.replace(b"foo: 1\n", b""), 400, "apply-patch+yaml")
    assert 'line 8: key "data" already set in map' in status["message"]
    response = await api.send(
        "PATCH", f"{path}Warn", YAML.replace(b"foo: 1\n", b""), content_type="application/apply-patch+yaml"
    )
    assert response.code == 201
    assert len(warnings(response)) == 2


@pytest.mark.parametrize(
    ("body", "paths"),
    [
        (b'{ "a" : 1, "a": 2 }', ["a"]),
        (b'{"a":1,"a":1,"a":1}', ["a"]),
        (b'{"a":[{"b":1},{"b":1,"b":2}]}', ["a[1].b"]),
        (b'{"a":{"b":{"c":1,"c":2}},"d":"\\u003c"}', ["a.b.c"]),
        (b'{"a": "<", "b": "\\u003c", "c": 1e3}', []),
    ],
)
def test_duplicate_json_fields_are_found_at_any_depth(body, paths):
    tree = from_json(body)
    assert tree == json.loads(body)
    assert [text.split('"')[1] for text in getattr(tree, "duplicates", ())] == paths


def test_malformed_json_and_yaml_bodies_raise_bad_request():
    for body in (b'{"a": 1,}', b"{", b"\xff"):
        with pytest.raises(BadRequest):
            from_json(body)
    for body in (b"a: [", b"a: 1\n---\nb: 2\n"):
        with pytest.raises(BadRequest):
            from_yaml(body)


# ---- scales ----


def scale(replicas):
    return {
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": {"name": "web"},
        "spec": {"replicas": replicas},
    }


async def entry(api, manager):
    found = (await api.get(f"{DEPLOYMENTS}/web"))["metadata"]["managedFields"]
    return next((e for e in found if e["manager"] == manager), None)


async def test_server_side_apply_works_on_the_scale_subresource(api, deployment):
    await api.post(f"{DEPLOYMENTS}?fieldManager=maker", deployment("web", replicas=1))
    path = f"{DEPLOYMENTS}/web/scale?fieldManager=scaler"
    status = await api.patch(path, scale(3), 409, "apply-patch+yaml")
    assert status["details"]["causes"][0]["field"] == ".spec.replicas"
    result = await api.patch(f"{path}&force=true", scale(3), kind="apply-patch+yaml")
    assert (result["kind"], result["spec"]) == ("Scale", {"replicas": 3})
    scaler_entry = await entry(api, "scaler")
    assert (scaler_entry["operation"], scaler_entry["subresource"], scaler_entry["apiVersion"]) == (
        "Apply",
        "scale",
        "apps/v1",
    )
    assert scaler_entry["fieldsV1"] == {"f:spec": {"f:replicas": {}}}
    assert "f:replicas" not in (await entry(api, "maker"))["fieldsV1"]["f:spec"]
    assert (await api.patch(path, scale(4), kind="apply-patch+yaml"))["spec"] == {"replicas": 4}
    await api.patch(f"{path}&dryRun=All", scale(9), kind="apply-patch+yaml")
    assert (await api.get(f"{DEPLOYMENTS}/web"))["spec"]["replicas"] == 4
    await api.patch(
        f"{DEPLOYMENTS}/none/scale?fieldManager=x", scale(1) | {"metadata": {}}, 404, "apply-patch+yaml"
    )
    await api.patch(f"{DEPLOYMENTS}/web/scale", scale(1), 422, "apply-patch+yaml")
    wrong = scale(1) | {"kind": "Deployment", "apiVersion": "apps/v1"}
    await api.patch(path, wrong, 400, "apply-patch+yaml")


async def test_managed_fields_keys_are_sorted(api, deployment):
    tree = deployment("web", replicas=1)
    tree["metadata"]["labels"] = {"z": "1", "a": "2"}
    await api.post(f"{DEPLOYMENTS}?fieldManager=m", tree)
    await api.patch(f"{DEPLOYMENTS}/web?fieldManager=m", {"metadata": {"labels": {"b": "3"}}})

    def check(fields):
        assert list(fields) == sorted(fields)
        for below in fields.values():
            check(below)

    check((await entry(api, "m"))["fieldsV1"])


async def test_duplicate_env_variable_and_deprecated_api_produce_warning_headers(api, pod, account):
    twice = pod("a")
    twice["spec"]["containers"][0]["env"] = [{"name": "A", "value": "a"}, {"name": "A", "value": "b"}]
    hides = (
        'spec.containers[0].env[1]: hides previous definition of \\"A\\", '
        "which may be dropped when using apply"
    )
    response = await api.send("POST", "/api/v1/namespaces/default/pods?dryRun=All", twice)
    assert [text for name, text in response.headers if name == "Warning"] == [f'299 - "{hides}"']
    response = await api.send("GET", "/api/v1/endpoints")
    old = "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"
    assert ("Warning", f'299 - "{old}"') in response.headers


async def test_strict_field_validation_error_for_a_patch_quotes_the_patch(api, config_map):
    await api.post(MAPS, config_map("a"))
    status = await api.patch(f"{MAPS}/a?fieldValidation=Strict", {"foo": 1}, 422)
    expected = 'patch: Invalid value: "{\\"foo\\":1}": strict decoding error: unknown field "foo"'
    assert status["message"] == f' "" is invalid: {expected}'
    response = await api.send("PATCH", f"{MAPS}/a", {"foo": 1}, content_type="application/merge-patch+json")
    assert (response.code, warnings(response)) == (200, ['299 - "unknown field \\"foo\\""'])


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("dryRun=x", 'dryRun: Unsupported value: ["x"]: supported values: "All"'),
        (
            "fieldValidation=x",
            'fieldValidation: Unsupported value: "x": supported values: "", "Ignore", "Strict", "Warn"',
        ),
        ("fieldManager=" + "x" * 129, "fieldManager: Too long: may not be more than 128 bytes"),
        (
            "fieldManager=a\x07",
            'fieldManager: Invalid value: "a\\u0007": invalid character U+0007 (at position 1)',
        ),
    ],
)
async def test_invalid_create_options_are_rejected(api, config_map, query, expected):
    status = await api.post(f"{MAPS}?{query}", config_map("a"), 422)
    assert status["message"] == f'CreateOptions.meta.k8s.io "" is invalid: {expected}'
