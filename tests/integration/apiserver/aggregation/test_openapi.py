"""Tests how the OpenAPI documents of a running extension API server reach clients."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.apiserver.aggregation import controller
from edgekube.lib.formats.protobuf import records
from tests.support.apiserver.extension_openapi import (
    FLUNDER,
    KIND,
    PATH,
    SPEC,
    offer_v2,
    offer_v3,
)
from tests.support.apiserver.extension_server import (
    API_SERVICES,
    http_request,
    register_api_service,
    until,
    wait_for_availability,
)


@pytest.mark.parametrize("offer", [offer_v3, offer_v2])
async def test_kubectl_explain_describes_a_resource_of_an_extension_server(extended, wardle, tmp_path, offer):
    offer(wardle)
    await register_api_service(extended, wardle)

    async def is_published():
        return PATH in (await extended.get("/openapi/v3"))["paths"]

    await until(is_published)
    # kubectl does not send a token without TLS, so anonymous requests must be allowed.
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}
    subject = {"kind": "Group", "name": "system:unauthenticated", "apiGroup": "rbac.authorization.k8s.io"}
    await extended.post(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        {"metadata": {"name": "all"}, "roleRef": role, "subjects": [subject]},
    )
    kubectl = Path(sys.executable).with_name("kubectl")
    process = await asyncio.create_subprocess_exec(
        kubectl,
        "--kubeconfig=/dev/null",
        f"--cache-dir={tmp_path}",
        f"--server={extended.session._base_url}",
        "explain",
        "flunders.spec",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    text = (await asyncio.wait_for(process.communicate(), 50))[0].decode()
    assert process.returncode == 0, text
    assert "Reference to another flunder." in text


GNOSTIC = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"


async def definitions(api):
    return (await api.get("/openapi/v2"))["definitions"]


@pytest.mark.parametrize("offer", [offer_v3, offer_v2])
async def test_extension_server_kinds_appear_in_openapi_v2_and_v3(extended, wardle, offer):
    offer(wardle)
    before = await definitions(extended)
    tag = dict((await extended.send("GET", "/openapi/v2")).headers)["ETag"]
    await register_api_service(extended, wardle)

    async def is_published():
        found = await definitions(extended)
        return found if FLUNDER in found else None

    found = await until(is_published)
    assert found.keys() - before.keys() == {FLUNDER, SPEC}
    assert found[FLUNDER]["properties"]["spec"] == {"$ref": f"#/definitions/{SPEC}"}
    assert {name: found[name] for name in before} == before, "built-in definitions must not change"
    assert dict((await extended.send("GET", "/openapi/v2")).headers)["ETag"] != tag
    response = await extended.send("GET", "/openapi/v2", accept=GNOSTIC)
    assert FLUNDER.encode() in response.body
    assert list(records(memoryview(response.body)))
    url = (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"]
    code, document = await http_request(extended, url)
    assert code == 200
    schema = document["components"]["schemas"][FLUNDER]
    assert schema["properties"]["spec"] == {"$ref": f"#/components/schemas/{SPEC}"}


async def test_openapi_is_refreshed_when_extension_server_schema_changes(extended, wardle, monkeypatch):
    monkeypatch.setattr(controller, "PROBE_SECONDS", 0.05)
    monkeypatch.setattr(controller, "OPENAPI_REFRESH_SECONDS", 0.0)
    offer_v3(wardle)
    await register_api_service(extended, wardle)

    async def has_description(text):
        schema = (await definitions(extended)).get(SPEC)
        return schema is not None and schema["properties"]["reference"]["description"] == text

    await until(lambda: has_description("Reference to another flunder."))
    url = (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"]
    offer_v3(wardle, text="Another text, of another length.")
    await until(lambda: has_description("Another text, of another length."))
    assert (await extended.get("/openapi/v3"))["paths"][PATH]["serverRelativeURL"] != url


async def test_cached_openapi_is_served_while_extension_server_is_unavailable(extended, wardle):
    offer_v2(wardle)
    await register_api_service(extended, wardle)

    async def is_published():
        return FLUNDER in await definitions(extended)

    await until(is_published)
    await wardle.stop()
    await extended.patch(f"{API_SERVICES}/v1alpha1.wardle.example.com", {"spec": {"service": {"port": 444}}})
    await wait_for_availability(extended, ("False", "ServicePortError"))
    assert await is_published()
    assert (await http_request(extended, f"/openapi/v3/{PATH}"))[0] == 200
    assert (await extended.get("/openapi/v3/api/v1"))["components"]["schemas"]
    await extended.delete(f"{API_SERVICES}/v1alpha1.wardle.example.com")

    async def gone():
        return not await is_published() and PATH not in (await extended.get("/openapi/v3"))["paths"]

    await until(gone)


async def test_malformed_openapi_from_extension_server_is_ignored(extended, wardle):
    document = {"definitions": {FLUNDER: {"x-kubernetes-group-version-kind": [KIND], "required": 7}}}
    before = await definitions(extended)
    wardle.documents["/openapi/v2"] = document
    await register_api_service(extended, wardle)

    async def was_requested():
        return any(one[1] == "/openapi/v2" for one in wardle.probes)

    await until(was_requested)
    for _ in range(3):
        await asyncio.sleep(0.03)
        assert await definitions(extended) == before
        assert (await extended.send("GET", "/openapi/v2", accept=GNOSTIC)).code == 200
        assert (await extended.get("/openapi/v3"))["paths"]["api/v1"]
