"""What the fuzzers found once, each by itself."""

import json
import time

import pytest

from tests.support.fuzz.malformed_requests import SEEDS
from tests.support.fuzz.server import served

NS = "/api/v1/namespaces/default"
JSON_PATCH = "application/json-patch+json"
MERGE_PATCH = "application/merge-patch+json"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DEEP = b'{"a":' * 5000


THINGS = "/apis/example.com/v1/namespaces/default/things"


def wait_for_things(api):
    """Wait until the definition is established."""
    for _ in range(600):
        if api.send("GET", THINGS).code == 200:
            break
        time.sleep(0.05)


@pytest.fixture(scope="module")
def api():
    with served() as found:
        yield found


def test_names_of_unknown_fields_do_not_break_the_answers_lines(api):
    answer = api.send(
        "POST", f"{NS}/configmaps", {"metadata": {"name": "w"}, 'x\r\nX-Y: z"\\': 1, "\ud7ff\u2028": 2}
    )
    assert answer.code == 201
    many = {"metadata": {"name": "w2"}} | {f"{number:0300d}": 1 for number in range(400)}
    # Headers of all that would be refused by clients; 65536 bytes are what they read at most.
    assert api.send("POST", f"{NS}/configmaps", many).code == 201


def test_depth_without_end(api):
    assert api.send("POST", f"{NS}/configmaps", DEEP).code == 400
    assert api.send("PATCH", f"{NS}/configmaps/kube-root-ca.crt", DEEP, Content_Type=MERGE_PATCH).code in {
        400,
        404,
    }


@pytest.mark.parametrize("levels", [198, 210, 400, 900])
@pytest.mark.parametrize(
    ("kind", "more"),
    [("json", []), ("merge-patch+json", []), ("apply-patch+yaml", [("fieldManager", "m"), ("force", "1")])],
)
def test_objects_of_some_depth_are_refused_and_never_break_the_server(api, levels, kind, more):
    assert api.send("POST", DEFINITIONS, SEEDS[-2]).code in {201, 409}
    wait_for_things(api)
    deep = '{"a":' * levels + "1" + "}" * levels
    any_ = f'{{"apiVersion":"v1","kind":"X","metadata":{{"name":"e"}},"any":{deep}}}'
    thing = (
        f'{{"apiVersion":"example.com/v1","kind":"Thing","metadata":{{"name":"deep"}},"spec":{{"e":{any_}}}}}'
    )
    if kind == "json":
        answer = api.send("POST", THINGS, thing.encode())
    else:
        api.send("POST", THINGS, {**SEEDS[-1], "metadata": {"name": "deep"}})
        answer = api.send(
            "PATCH", f"{THINGS}/deep", thing.encode(), query=more, Content_Type=f"application/{kind}"
        )
    assert answer.code == 400, answer


@pytest.mark.attack("pod", "sends what expands")
def test_an_object_does_not_grow_beyond_a_limit_by_small_patches(api):
    api.send("POST", f"{NS}/configmaps", {"metadata": {"name": "grows"}, "data": {"a": "x" * 1_000_000}})
    codes = [
        api.send("PATCH", f"{NS}/configmaps/grows", patch, Content_Type=JSON_PATCH).code
        for patch in (
            [{"op": "copy", "from": "/data/a", "path": "/data/b"}],
            [{"op": "copy", "from": "/data/a", "path": f"/data/c{n}"} for n in range(3)],
            [{"op": "copy", "from": "/data", "path": "/data/d"}] * 40,
        )
    ]
    assert codes[0] in {200, 422}
    assert set(codes[1:]) <= {413, 422}


def test_a_patch_that_removes_everything(api):
    api.send("POST", f"{NS}/configmaps", {"metadata": {"name": "a"}})
    for patch in (
        [{"op": "remove", "path": ""}],
        [{"op": "remove", "path": ""}, {"op": "remove", "path": "/x"}],
    ):
        answer = api.send("PATCH", f"{NS}/configmaps/a", patch, Content_Type=JSON_PATCH)
        assert answer.code in {400, 422}, answer


@pytest.mark.parametrize(
    "change", [{"apiVersion": []}, {"apiVersion": ".."}, {"kind": "X"}, {"metadata": "b"}]
)
def test_a_patch_of_another_version_keeps_the_kind(api, change):
    place = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers"
    (seed,) = (seed for seed in SEEDS if seed["apiVersion"] == "autoscaling/v1")
    api.send("POST", place, seed)
    answer = api.send("PATCH", f"{place}/b", change, Content_Type=MERGE_PATCH)
    assert answer.code == (422 if "metadata" in change else 400), answer
    assert api.send("PATCH", f"{place}/b", {"spec": {"maxReplicas": 9}}, Content_Type=MERGE_PATCH).code == 200


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("/apis/apiregistration.k8s.io/v1/apiservices", "spec.group"),
        ("/apis/batch/v1/namespaces/default/jobs", "metadata.name"),
        ("/apis/networking.k8s.io/v1/namespaces/default/ingresses", "spec"),
    ],
)
def test_what_is_missing_is_named(api, place, name):
    answer = api.send("POST", place, {})
    assert answer.code == 422
    assert name in {cause["field"] for cause in answer.tree()["details"]["causes"]}


@pytest.mark.parametrize("text", ["99999999999999999999999", "-1", "x", "٣", "1_0"])
def test_revisions_that_are_no_numbers_of_64_bits(api, text):
    answer = api.send("GET", f"{NS}/configmaps", query=[("resourceVersion", text)])
    assert answer.code == 400
    assert "resource version" in answer.tree()["message"]


def definition(node):
    tree = json.loads(json.dumps(SEEDS[-2]))
    root = tree["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    root["properties"]["spec"]["properties"]["n"] = node
    return tree


@pytest.mark.parametrize(
    "node",
    [
        {"type": "array", "items": "text"},
        {"type": "array", "items": {"type": "object", "properties": {"x": "text"}}},
        {"type": "object", "additionalProperties": 1},
        {"type": "object", "additionalProperties": {"type": 3}},
        {"type": "http://x", "default": 1},
        {"type": "integer", "minimum": -1, "default": -(10**400)},
    ],
)
def test_schemas_that_are_none(api, node):
    answer = api.send("POST", DEFINITIONS, definition(node))
    assert answer.code in {400, 422}, answer


@pytest.mark.parametrize(("number", "code"), [(10**30, 422), (10**400, 400)], ids=["int64", "float64"])
def test_numbers_that_rules_cannot_hold(api, number, code):
    assert api.send("POST", DEFINITIONS, SEEDS[-2]).code in {201, 409}
    thing = {**SEEDS[-1], "spec": {"n": 1, "m": {"a": number}}}
    wait_for_things(api)
    answer = api.send("POST", THINGS, thing)
    assert answer.code == code, answer


def test_an_event_that_says_hardly_anything(api):
    events = "/apis/events.k8s.io/v1/namespaces/default/events"
    answer = api.send("POST", events, {"eventTime": "2000-01-01T00:00:00Z"})
    assert answer.code == 422, answer
