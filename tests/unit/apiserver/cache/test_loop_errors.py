"""Tests that an exception for one object does not stop the API server's own control loops."""

import asyncio

import pytest

from edgekube.apiserver.aggregation.controller import ApiServiceController
from edgekube.apiserver.apiextensions.controller import CrdController
from edgekube.apiserver.ipallocator.service_cidrs import ServiceCidrController
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from tests.support.apiserver.api import ADMIN

pytestmark = pytest.mark.looptime


def definition(name, _number):
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    names = {"plural": f"{name}s", "kind": name.title()}
    spec = {"group": "example.org", "scope": "Cluster", "names": names, "versions": [version]}
    return {"metadata": {"name": f"{name}s.example.org"}, "spec": spec}


def api_service(name, _number):
    spec = {"group": f"{name}.example.org", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}
    return {"metadata": {"name": f"v1.{name}.example.org"}, "spec": spec}


def service_cidr(name, number):
    return {"metadata": {"name": name}, "spec": {"cidrs": [f"10.9.{number}.0/24"]}}


DEFINITIONS = ("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
API_SERVICES = ("/apis/apiregistration.k8s.io/v1/apiservices", api_service)
SERVICE_CIDRS = ("/apis/networking.k8s.io/v1/servicecidrs", service_cidr)


def fail_for_bad_name(monkeypatch, owner, method):
    original = getattr(owner, method)

    def failing(self, subject, *arguments):
        if "bad" in (subject if isinstance(subject, str) else subject["metadata"]["name"]):
            raise OverflowError("confidential")
        return original(self, subject, *arguments)

    monkeypatch.setattr(owner, method, failing)


@pytest.mark.parametrize(
    ("owner", "method", "resource"),
    [
        (CrdController, "_serve", DEFINITIONS),
        (CrdController, "_try_clean", DEFINITIONS),
        (ApiServiceController, "_track", API_SERVICES),
        (ServiceCidrController, "_update_allocator", SERVICE_CIDRS),
        (ServiceCidrController, "_try_finalize", SERVICE_CIDRS),
    ],
)
async def test_exception_becomes_an_event_on_the_object_while_others_are_processed(
    api, monkeypatch, owner, method, resource
):
    path, manifest = resource
    fail_for_bad_name(monkeypatch, owner, method)
    informers = Informers(Client(api.server.local(ADMIN)))
    api.server.errors.subscribe(informers.record_error)
    async with asyncio.TaskGroup() as group:
        writer = group.create_task(informers.run())
        bad = await api.post(path, manifest("bad", 1))
        await asyncio.sleep(1)
        await api.send("DELETE", f"{path}/{bad['metadata']['name']}")
        good = await api.post(path, manifest("good", 2))
        await asyncio.sleep(1)
        writer.cancel()

    assert (await api.get(f"{path}/{good['metadata']['name']}"))["status"]["conditions"]
    (event,) = (await api.get("/api/v1/events"))["items"]
    assert (event["reason"], event["involvedObject"]["kind"]) == ("ProcessingFailed", bad["kind"])
    assert event["involvedObject"]["uid"] == bad["metadata"]["uid"]
    assert "confidential" not in event["message"]
