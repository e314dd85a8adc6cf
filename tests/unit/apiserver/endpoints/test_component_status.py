"""componentstatuses: each part is asked when somebody asks."""

import asyncio

import pytest

from edgekube.apiserver.endpoints import component_status
from edgekube.store.base import StoreUnavailable
from edgekube.store.memory import MemoryStore

PATH = "/api/v1/componentstatuses"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"


@pytest.fixture
def parts(api, monkeypatch):
    """The server with a scheduler whose word is in the test's hands, and a part that never answers."""
    found = api.server.services.components
    said = {"scheduler": ""}

    async def scheduler():
        return said["scheduler"]

    monkeypatch.setattr(component_status, "CHECK_TIMEOUT_SECONDS", 0.01)
    found["scheduler"] = scheduler
    found["hung"] = asyncio.Event().wait
    return said


async def test_parts_tell_how_they_are(api, parts):
    response = await api.send("GET", f"{PATH}/scheduler")
    assert ("Warning", '299 - "v1 ComponentStatus is deprecated in v1.19+"') in response.headers
    well = {"type": "Healthy", "status": "True", "message": "ok"}
    assert (await api.get(f"{PATH}/scheduler"))["conditions"] == [well]
    parts["scheduler"] = "waiting for pods"
    table = await api.get(PATH, accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Status", "Message", "Error"]
    assert [row["cells"] for row in table["rows"]] == [
        ["etcd-0", "Healthy", "ok", ""],
        ["scheduler", "Unhealthy", "waiting for pods", ""],
        ["hung", "Unhealthy", "no answer within 0 s", ""],
    ]


class Broken(MemoryStore):
    """A store that stops answering when it is told to."""

    ill = False

    async def list(self, *args, **more):
        if self.ill:
            raise StoreUnavailable("disk I/O error")
        return await super().list(*args, **more)


async def test_a_store_that_does_not_answer_is_ill(make_server, start):
    store = Broken()
    async with start(make_server(store)) as api:
        store.ill = True
        (condition,) = (await api.get(f"{PATH}/etcd-0"))["conditions"]
    assert condition == {"type": "Healthy", "status": "False", "message": "disk I/O error"}


async def test_they_can_be_chosen_and_only_read(api, parts):
    chosen = await api.get(f"{PATH}?fieldSelector=metadata.name=etcd-0")
    assert [item["metadata"]["name"] for item in chosen["items"]] == ["etcd-0"]
    assert (await api.get(f"{PATH}?labelSelector=a"))["items"] == []
    await api.get(f"{PATH}/other", code=404)
    await api.get(f"{PATH}?watch=true", code=405)
    await api.post(PATH, {"kind": "ComponentStatus", "apiVersion": "v1", "metadata": {"name": "x"}}, code=405)
    (row,) = [r for r in (await api.get("/api/v1"))["resources"] if r["name"] == "componentstatuses"]
    assert (row["shortNames"], row["verbs"]) == (["cs"], ["get", "list"])
