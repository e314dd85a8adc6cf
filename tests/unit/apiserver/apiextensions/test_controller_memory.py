"""Tests that the memory for CRDs and for their OpenAPI documents stays close to the size of their JSON."""

import gc
import tracemalloc

import msgspec
import pytest

from edgekube.apiserver.openapi import GNOSTIC
from tests.support import large_crds
from tests.support.apiserver.custom_resources import define


@pytest.fixture(autouse=True)
def stop_tracing():
    yield
    tracemalloc.stop()


async def test_served_definition_keeps_one_compact_copy_of_its_schemas(api):
    # Both definitions have two versions and CEL rules. The first one loads the code.
    await define(api, large_crds.definition(1))
    definition = large_crds.definition(21)
    tracemalloc.start()
    await define(api, definition)
    gc.collect()
    owners = [tracemalloc.Filter(True, name) for name in ("*/structural/*", "*/apiextensions/resources.py")]
    kept = sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces(owners).traces)
    assert 0 < kept < len(msgspec.json.encode(definition)) / 2


@pytest.mark.parametrize("accept", [GNOSTIC[0], "application/json"], ids=["protobuf", "json"])
async def test_openapi_v2_document_is_never_one_tree(api, accept):
    await api.send("GET", "/openapi/v2")
    await define(api, large_crds.definition(1))
    tracemalloc.start()
    response = await api.send("GET", "/openapi/v2", accept=accept, accept_encoding="gzip")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert response.code == 200
    assert peak / (await api.send("GET", "/openapi/v2")).length < 4.5
