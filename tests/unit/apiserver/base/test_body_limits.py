"""Bodies that would take far more memory and time than their bytes."""

import sys

import pytest

from edgekube.api import names
from edgekube.api.cel import CelError, compile_expression
from edgekube.api.errors import BadRequest
from edgekube.api.patch import strategic_patch
from edgekube.lib.formats import yaml
from tests.support.apiserver.api import JOE

pytestmark = pytest.mark.attack("user", "sends a body that multiplies when it is read")

MAPS = "/api/v1/namespaces/default/configmaps"
REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
TWICE = b",".join(b'"%d":0,"%d":0' % (n, n) for n in range(2000))
LONG_KEY = b'"%s"' % (b"k" * 20_000)


async def test_without_rights_only_small_bodies_are_read(api):
    body = {"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}
    await api.post(REVIEWS, body, user=JOE)
    await api.post(REVIEWS, body | {"more": [0] * 5000}, 413, user=JOE)


async def test_a_long_key_is_not_repeated_for_all_that_is_below_it(api):
    assert (await api.send("POST", MAPS, b"{%s:{%s}}" % (LONG_KEY, TWICE))).code == 413
    # The last value counts, so the tree shows nothing of the first.
    hidden = b'{"data":{%s:{%s}},"data":{}}' % (LONG_KEY, TWICE)
    answer = await api.send("POST", f"{MAPS}?fieldValidation=Strict", hidden)
    assert (answer.code, len(answer.body) >> 20) == (400, 0)


async def test_values_are_counted_but_not_commas_in_texts(api, config_map):
    await api.post(MAPS, config_map("text", a='\\",[{' * 60_000))
    await api.post(MAPS, config_map("many") | {"more": [0] * 160_000}, 413)
    copies = [
        {"op": "add", "path": "/a", "value": [0] * 999},
        *[{"op": "copy", "from": "/a", "path": "/a/-"}] * 8,
    ]
    await api.patch(f"{MAPS}/text", copies, 413, kind="json-patch+json")


def test_yaml_is_counted_while_it_is_read(monkeypatch):
    monkeypatch.setattr(yaml, "MAX_NODES", 1000)
    with pytest.raises(yaml.YamlError, match="keys and values"):
        yaml.load("[" + "a," * 1000 + "never closed")
    assert len(yaml.load_all(f"--- [{'a,' * 600}]\n" * 2)) == 2
    with pytest.raises(yaml.YamlError, match="aliasing"):
        yaml.load(f"a: &a [{'[],' * 400}]\nb: [{'*a,' * 400}]")


async def test_a_large_answer_is_yaml_in_flow_style(api, config_map):
    await api.post(MAPS, config_map("wide", **{f"k{n}": "" for n in range(10_000)}))
    assert (await api.send("GET", MAPS, accept="application/yaml")).body[:1] == b"{"


def test_a_patch_does_not_cost_the_square_of_its_lists(schemas):
    """It would outlast the test's time limit."""
    lookup = schemas.patch_meta("io.k8s.api.core.v1.PodSpec")
    volumes = [{"name": f"v{n}"} for n in range(30_000)]
    assert strategic_patch({"volumes": []}, {"volumes": volumes}, lookup) == {"volumes": volumes}
    with pytest.raises(BadRequest, match="items have the name"):
        strategic_patch({"containers": []}, {"containers": [{"name": "a", "env": []}] * 100}, lookup)


async def test_no_cache_keeps_long_texts(api):
    text = "a" * 100_000
    held = sys.getrefcount(text)
    assert names.label(text) + names.qualified(text)
    assert sys.getrefcount(text) == held
    await api.get(MAPS, 406, accept=f"application/json,{text}")
    with pytest.raises(CelError, match="longer than"):
        compile_expression("''.matches(text)").holds({"text": text})
