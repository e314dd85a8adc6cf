"""Tests of the limits on request bodies that would need far more memory or time than their size suggests."""

import sys

import pytest

from edgekube.api import names
from edgekube.api.cel import CelError, compile_expression
from edgekube.api.errors import BadRequest
from edgekube.api.patch import strategic_patch
from edgekube.lib.formats import yaml
from tests.support.apiserver.api import JOE

pytestmark = pytest.mark.attack("user", "sends a request body that is expensive to decode")

MAPS = "/api/v1/namespaces/default/configmaps"
REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
DUPLICATE_FIELDS = b",".join(b'"%d":0,"%d":0' % (n, n) for n in range(2000))
LONG_KEY = b'"%s"' % (b"k" * 20_000)


async def test_user_without_permissions_may_send_only_small_request_bodies(api):
    body = {"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}
    await api.post(REVIEWS, body, user=JOE)
    await api.post(REVIEWS, body | {"more": [0] * 5000}, 413, user=JOE)


async def test_error_response_stays_small_for_many_duplicate_json_fields_under_a_long_key(api):
    assert (await api.send("POST", MAPS, b"{%s:{%s}}" % (LONG_KEY, DUPLICATE_FIELDS))).code == 413
    # The last duplicate wins, so the decoded object contains nothing of the first value.
    hidden = b'{"data":{%s:{%s}},"data":{}}' % (LONG_KEY, DUPLICATE_FIELDS)
    response = await api.send("POST", f"{MAPS}?fieldValidation=Strict", hidden)
    assert (response.code, len(response.body) >> 20) == (400, 0)


async def test_limit_on_json_values_in_a_request_body_ignores_commas_inside_strings(api, config_map):
    await api.post(MAPS, config_map("text", a='\\",[{' * 60_000))
    await api.post(MAPS, config_map("many") | {"more": [0] * 160_000}, 413)
    copies = [
        {"op": "add", "path": "/a", "value": [0] * 999},
        *[{"op": "copy", "from": "/a", "path": "/a/-"}] * 8,
    ]
    await api.patch(f"{MAPS}/text", copies, 413, kind="json-patch+json")


def test_limit_on_number_of_yaml_values_is_enforced_while_parsing(monkeypatch):
    monkeypatch.setattr(yaml, "MAX_NODES", 1000)
    with pytest.raises(yaml.YamlError, match="keys and values"):
        yaml.load("[" + "a," * 1000 + "never closed")
    assert len(yaml.load_all(f"--- [{'a,' * 600}]\n" * 2)) == 2
    with pytest.raises(yaml.YamlError, match="aliasing"):
        yaml.load(f"a: &a [{'[],' * 400}]\nb: [{'*a,' * 400}]")


async def test_large_yaml_response_uses_flow_style(api, config_map):
    await api.post(MAPS, config_map("wide", **{f"k{n}": "" for n in range(10_000)}))
    assert (await api.send("GET", MAPS, accept="application/yaml")).body[:1] == b"{"


def test_strategic_merge_patch_of_long_lists_does_not_take_quadratic_time(schemas):
    """A quadratic algorithm would exceed the time limit of the test."""
    lookup = schemas.patch_meta("io.k8s.api.core.v1.PodSpec")
    volumes = [{"name": f"v{n}"} for n in range(30_000)]
    assert strategic_patch({"volumes": []}, {"volumes": volumes}, lookup) == {"volumes": volumes}
    with pytest.raises(BadRequest, match="items have the name"):
        strategic_patch({"containers": []}, {"containers": [{"name": "a", "env": []}] * 100}, lookup)


async def test_api_server_rejects_very_long_input_strings_without_caching_them(api):
    text = "a" * 100_000
    reference_count = sys.getrefcount(text)
    assert names.label(text) + names.qualified(text)
    assert sys.getrefcount(text) == reference_count
    await api.get(MAPS, 406, accept=f"application/json,{text}")
    with pytest.raises(CelError, match="longer than"):
        compile_expression("''.matches(text)").holds({"text": text})
