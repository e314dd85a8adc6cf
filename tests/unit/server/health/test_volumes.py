"""Tests how the commands show the summaries of volumes and act on volumes, with a real API server."""

import asyncio
import io
import time

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.cli.parsing import UsageError
from edgekube.cli.volume import requests as volume_requests
from edgekube.lib.clock import format_time
from tests.support.dashboards import until
from tests.support.volume_states import add_claim, add_persistent_volume, add_volume

COPY = {"time": "2026-01-31T12:00:00Z", "isCurrent": True}
VOLUME = Key("", "pvc-db")


@pytest.fixture
async def client(fleet):
    for name in ("barn", "shed"):
        await fleet.add(name)
    return fleet.client


def printed(capsys):
    return " ".join("".join(capsys.readouterr()).split())


async def test_list_and_status_show_protection_and_problems(client, fleet, served, capsys):
    await add_claim(client, Key("kube-public", "stolen"), volume="pvc-db")
    await add_volume(client, copy=COPY, backup={"time": format_time(time.time() - 10 * 3600)})
    await add_volume(client, "logs", state="Missing", message="It is gone.\x1b[2J")
    assert await served.edgekube("volume", "list") == 0
    text = printed(capsys)
    assert "default db Ready barn 82.0MB shed current 10h <none>" in text
    assert "default logs Missing barn 82.0MB <none> <none> <none> DataMissing" in text
    assert "barn reports: It is gone. [2J" in text
    assert "stolen" not in text

    for command, count in (("silence", 1), ("unsilence", 0)):
        await served.edgekube("alert", command, "DataMissing", "volume/logs")
        await until(lambda count=count: len(fleet.monitor.update().silenced) == count)
        await served.edgekube("volume", "list")
        text = printed(capsys)
        assert ("DataMissing" in text) == ("It is gone" in text) == (not count)

    assert await served.edgekube("status") == 3
    text = printed(capsys)
    assert "Volumes: 1 of 2 ready, 1 with a standby copy, 1 with a backup" in text
    assert "FAIL DataMissing: Volume default/logs is missing its data (since" in text

    await fleet.report("barn", ready="Unknown")
    await until(lambda: fleet.dashboards.volume_summaries.get(Key("default", "db")).status == "Offline")


async def test_board_with_data_is_removed_only_after_confirmation(client, fleet, served, capsys, monkeypatch):
    await add_volume(client, copy=COPY)
    await add_persistent_volume(client, "manual", node="barn")
    await fleet.add("empty")
    monkeypatch.setattr("sys.stdin", answers := io.StringIO("n\ny\n"))
    assert await served.edgekube("node", "remove", "empty") == 0
    assert printed(capsys) == 'board "empty" removed'
    with pytest.raises(UsageError, match="Add --yes"):
        await served.edgekube("node", "remove", "shed", "barn")
    assert "default/db barn no copy and no backup all data manual barn no known copy" in printed(capsys)

    answers.isatty = lambda: True
    with pytest.raises(UsageError, match="canceled"):
        await served.edgekube("node", "remove", "barn")
    assert "default/db barn a copy on shed from 2026-01-31T12:00:00Z" in printed(capsys)
    assert len((await client.list(NODES)).items) == 2
    assert await served.edgekube("node", "remove", "barn") == 0
    assert "Warning: node barn holds the data of 2 local volumes" in printed(capsys)


async def test_standby_counts_as_stranded_only_if_its_copy_is_the_last_one(client, served, capsys):
    await add_volume(client, "fine", copy=COPY)
    await add_volume(client, "lost", copy=COPY, state="Missing")
    assert await served.edgekube("node", "remove", "shed", "--yes") == 0
    assert printed(capsys).endswith(
        'LOSS default/lost shed no copy and no backup all data board "shed" removed'
    )


async def test_request_needs_confirmation_and_reports_its_result(client, served, monkeypatch):
    monkeypatch.setattr(volume_requests, "POLL_SECONDS", 0.02)
    await add_volume(client)

    async def request():
        return (await client.get(LOCAL_VOLUMES, VOLUME)).spec.request

    with pytest.raises(UsageError, match=r"db is Ready on barn\. It has no copy and no backup"):
        await served.edgekube("volume", "start-empty", "db")
    assert await request() is None

    move = asyncio.create_task(served.edgekube("volume", "move", "db", "--to=shed", "--timeout=60s"))
    sent = await until(request)
    assert (sent.action, sent.node) == ("Move", "shed")
    with pytest.raises(volume_requests.VolumeError, match="Move is still in progress"):
        await served.edgekube("volume", "start-empty", "db", "--yes")
    result = {"id": sent.id, "state": "Failed", "message": "The disk is full."}
    await client.patch(LOCAL_VOLUMES, VOLUME, {"status": {"result": result}}, subresource="status")
    await client.patch(LOCAL_VOLUMES, VOLUME, {"spec": {"request": None}})
    with pytest.raises(volume_requests.VolumeError, match="default/db: The disk is full"):
        await move


async def test_protect_names_the_restarts_and_covers_all_claims_of_the_pod(client, served, capsys):
    for name in ("db", "logs", "other"):
        await add_volume(client, name, copy=COPY)
    users = [{"workload": "Pod/app", "claims": ["db", "logs", "other"]}]
    for key in (VOLUME, Key("", "pvc-logs")):
        await client.patch(LOCAL_VOLUMES, key, {"status": {"users": users}}, subresource="status")
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "logs"}}]
    spec = {"containers": [{"name": "app", "image": "app"}], "volumes": volumes}
    await client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    await client.post(PODS, Key("default", ""), "", {"metadata": {"name": "app"}, "spec": spec})
    await client.patch(PODS, Key("default", "app"), {"status": {"phase": "Running"}}, subresource="status")

    async def copies():
        claims = (await client.list(PERSISTENT_VOLUME_CLAIMS)).items
        return [each.metadata.annotations.get("edgekube.io/copies", "1") for each in claims]

    async def consents():
        claims = (await client.list(PERSISTENT_VOLUME_CLAIMS)).items
        return [each.metadata.annotations.get("edgekube.io/allow-conversion") for each in claims]

    reports = msgspec.to_builtins((await client.get(LOCAL_VOLUMES, VOLUME)).status.nodes)
    reports[0]["lacksRoomForImage"] = True
    await client.patch(LOCAL_VOLUMES, VOLUME, {"status": {"nodes": reports}}, subresource="status")
    await client.patch(LOCAL_VOLUMES, Key("", "pvc-logs"), {"spec": {"isProtected": True}})
    prompt = r"restart once.*default/app.*barn has no room.*default/db.*a limit by size or age"
    with pytest.raises(UsageError, match=prompt):
        await served.edgekube("volume", "protect", "db")
    assert await copies() == ["1", "1", "1"]
    assert not any(await consents())
    await served.edgekube("volume", "protect", "db", "--yes")
    assert await consents() == ["true", "true", None]
    assert "default/logs has a standby copy on shed." in printed(capsys)
    assert await copies() == ["2", "2", "1"]
    await client.patch(LOCAL_VOLUMES, VOLUME, {"spec": {"copies": 3}})
    with pytest.raises(volume_requests.VolumeError, match="No suitable standby node"):
        await served.edgekube("volume", "protect", "db", "--yes", "--timeout=1s")
    await served.edgekube("volume", "unprotect", "db", "--yes")
    assert not any(await consents())
    assert await copies() == ["1", "1", "1"]
    # Converted volumes need no prompt. The server sends the same warning, which must not appear again.
    for key in (VOLUME, Key("", "pvc-logs")):
        await client.patch(
            LOCAL_VOLUMES, key, {"spec": {"copies": 2, "isProtected": True, "allowsConversion": True}}
        )
    capsys.readouterr()
    await served.edgekube("volume", "protect", "db")
    assert "".join(capsys.readouterr()).count("deletes all of them") == 1
