"""Fixtures that run real servers in the test process, without their MQTT brokers."""

import asyncio
import random
import uuid
from dataclasses import dataclass, replace

import aiohttp
import pytest

from edgekube.config.options import ServerOptions
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.problems import Problems
from edgekube.server.app import config, main
from edgekube.server.app.control_plane import ControlPlane
from tests.support.apiserver.audit import AuditEvents
from tests.support.etcd_cluster import lengthen_leases, running_etcd
from tests.support.ports import free_port
from tests.support.waiting import until


@dataclass
class Server:
    plane: ControlPlane
    events: AuditEvents
    http: aiohttp.ClientSession

    @property
    def admin(self):
        return {"Authorization": f"Bearer {self.plane.secret.admin_token}"}

    async def call(self, route, headers, body=None):
        """Send a request, and return the response body and the last audit event of the request."""
        method, path = route.split()
        options = self.plane.options
        audit_id = str(uuid.uuid4())
        url = f"https://{options.advertise}:{options.port}{path}"
        async with self.http.request(
            method, url, headers=headers | {"Audit-ID": audit_id}, json=body
        ) as reply:
            content = await reply.read()
        event = self.find(auditID=audit_id)[-1]
        assert event["responseStatus"]["code"] == reply.status, route
        assert event["requestURI"] == path and len(event["sourceIPs"]) == 1, route
        return content, event

    def find(self, **fields):
        return [event for event in self.events if fields.items() <= event.items()]


@pytest.fixture
async def start(tmp_path, monkeypatch):
    """Return a function that starts a server. All servers use the same ports at different addresses."""
    (tmp_path / "tokens").write_text("joe-token,joe,1\n")
    network = f"127.{random.SystemRandom().randrange(1, 255)}.31"
    common = ServerOptions(
        port=16443,
        broker_port=free_port(),
        dashboard_port=free_port(),
        token_auth_file=tmp_path / "tokens",
        discovery=False,
        disable=("traefik",),
    )
    planes = asyncio.Queue()
    tasks = []

    async def run_broker(plane):
        planes.put_nowait(plane)
        await asyncio.Event().wait()

    monkeypatch.setattr(ControlPlane, "run_broker", run_broker)
    lengthen_leases(monkeypatch)

    async def start(**changes):
        events = AuditEvents()
        monkeypatch.setattr(config, "auditor", lambda _options: events.auditor())
        name = f"server{len(tasks) + 1}"
        address = f"{network}.{len(tasks) + 1}"
        options = replace(
            common, data_dir=tmp_path / name, node_name=name, advertise=address, bind=(address,), **changes
        )
        tasks.append(asyncio.create_task(main.serve(options, Problems())))
        await until(lambda: tasks[-1].result() if tasks[-1].done() else not planes.empty(), seconds=60)
        return Server(planes.get_nowait(), events, http)

    connector = aiohttp.TCPConnector(ssl=False)
    async with aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar()) as http:
        yield start
    await cancel_and_wait(*tasks)


@pytest.fixture
def etcd(tmp_path):
    (tmp_path / "etcd").mkdir()
    with running_etcd(tmp_path / "etcd") as cluster:
        yield cluster
