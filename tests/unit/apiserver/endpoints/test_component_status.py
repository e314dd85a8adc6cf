"""Tests of ComponentStatuses. The server checks each component when a client requests its status."""

import asyncio

import pytest

from edgekube.apiserver.endpoints import component_status
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.memory import MemoryStore

PATH = "/api/v1/componentstatuses"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"


@pytest.fixture
def component_errors(api, monkeypatch):
    """Register a fake scheduler and a component whose health check never returns.

    Returns:
        A dictionary in which a test sets the scheduler's error message. An empty string means healthy.
    """
    checks = api.server.services.components
    errors = {"scheduler": ""}

    async def scheduler():
        return errors["scheduler"]

    monkeypatch.setattr(component_status, "CHECK_TIMEOUT_SECONDS", 0.01)
    checks["scheduler"] = scheduler
    checks["hung"] = asyncio.Event().wait
    return errors


async def test_component_statuses_report_healthy_unhealthy_and_timed_out_components(api, component_errors):
    response = await api.send("GET", f"{PATH}/scheduler")
    assert ("Warning", '299 - "v1 ComponentStatus is deprecated in v1.19+"') in response.headers
    healthy = {"type": "Healthy", "status": "True", "message": "ok"}
    assert (await api.get(f"{PATH}/scheduler"))["conditions"] == [healthy]
    component_errors["scheduler"] = "waiting for pods"
    table = await api.get(PATH, accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Status", "Message", "Error"]
    assert [row["cells"] for row in table["rows"]] == [
        ["etcd-0", "Healthy", "ok", ""],
        ["scheduler", "Unhealthy", "waiting for pods", ""],
        ["hung", "Unhealthy", "the health check timed out after 0 s", ""],
    ]


class Broken(MemoryStore):
    """A store whose `list` fails while `unavailable` is true."""

    unavailable = False

    async def list(self, *args, **more):
        if self.unavailable:
            raise StoreUnavailable("disk I/O error")
        return await super().list(*args, **more)


async def test_unavailable_store_is_reported_as_unhealthy_etcd_component(make_server, start):
    store = Broken()
    async with start(make_server(store)) as api:
        store.unavailable = True
        (condition,) = (await api.get(f"{PATH}/etcd-0"))["conditions"]
    assert condition == {"type": "Healthy", "status": "False", "message": "disk I/O error"}


async def test_component_statuses_support_selectors_and_are_read_only(api, component_errors):
    chosen = await api.get(f"{PATH}?fieldSelector=metadata.name=etcd-0")
    assert [item["metadata"]["name"] for item in chosen["items"]] == ["etcd-0"]
    assert (await api.get(f"{PATH}?labelSelector=a"))["items"] == []
    await api.get(f"{PATH}/other", code=404)
    await api.get(f"{PATH}?watch=true", code=405)
    await api.post(PATH, {"kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": "x"}}, code=405)
    (resource,) = [r for r in (await api.get("/api/v1"))["resources"] if r["name"] == "componentstatuses"]
    assert (resource["shortNames"], resource["verbs"]) == (["cs"], ["get", "list"])
