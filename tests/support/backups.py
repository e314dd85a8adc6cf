"""Runs a server's backup service in the test process, and real restic in the role of a node."""

import json
import os
import secrets
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from edgekube.api.edge.backups import CONFIGURATION_PATH, gateway_path, is_backup_requested
from edgekube.api.edge.board_annotations import KEY_ANNOTATION, board_identity
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec, VolumePlacement
from edgekube.api.errors import AlreadyExists
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib import pki
from edgekube.lib.clock import utcnow
from edgekube.lib.process.programs import run_program
from edgekube.server.app import leader
from tests.support.pushed_images import Server, server_starter
from tests.support.waiting import until

KEY = "ab" * 32
NEVER = "@every 8760h"


async def restic(repository, password, *arguments):
    environment = {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": password}
    result = await run_program(
        "restic", "--no-cache", f"--repo={repository}", *map(str, arguments), env=environment
    )
    assert result.exit_code == 0, result.stderr.decode()
    return result.stdout


@dataclass
class BackupServer:
    """A server without controllers, so that a test can write LocalVolumes. `folder` holds its files."""

    server: Server
    folder: Path

    @property
    def destination(self):
        return self.folder / "destination"

    async def request(self, method, path, *, user="", **body):
        """Return the status code and the decoded body of a response."""
        headers = {"Authorization": f"Bearer {user or self.server.plane.secret.admin_token}"}
        async with (
            aiohttp.ClientSession(headers=headers) as session,
            session.request(method, self.server.url + path, ssl=False, **body) as response,
        ):
            is_json = response.content_type == "application/json"
            return response.status, await (response.json() if is_json else response.read())

    async def call(self, method, path, **options):
        code, body = await self.request(method, path, **options)
        assert code == 200, body
        return body

    def configuration(self, **changes):
        destination = {"url": str(self.destination)}
        return {"destination": destination, "key": KEY, "schedule": NEVER, "verifySchedule": NEVER} | changes

    async def configure(self, **changes):
        return await self.call("PUT", CONFIGURATION_PATH, json=self.configuration(**changes))

    async def create_volume(self, name="pvc-1", *, node="node1", source=None):
        placement = VolumePlacement(node=node, path=f"/storage/{name}_shop_db", role="Primary")
        spec = LocalVolumeSpec(
            claim_namespace="shop", claim_name="db", placements=(placement,), source=source
        )
        await self.server.plane.manager.create(
            LOCAL_VOLUMES, LocalVolume(metadata=meta_v1.ObjectMeta(name=name), spec=spec)
        )
        await self.patch(name, status={"nodes": [{"node": node, "epoch": 1, "state": "Ready"}]})

    async def patch(self, name="pvc-1", **patch):
        subresource = "status" if "status" in patch else ""
        await self.server.plane.manager.patch(LOCAL_VOLUMES, Key("", name), patch, subresource=subresource)

    async def volume(self, condition=lambda _volume: True):
        """Return the volume pvc-1 when it meets a condition."""

        async def check():
            volume = await self.server.plane.manager.get(LOCAL_VOLUMES, Key("", "pvc-1"))
            return condition(volume) and volume

        return await until(check, seconds=180, interval=0.05)

    async def open_for_backup(self):
        """Request a backup of pvc-1 unless the schedule does so, and return what its node receives."""
        if (await self.volume(lambda volume: volume.status.backup)).status.backup.request:
            await self.patch(spec={"backupRequest": secrets.token_hex(4)})
        await self.volume(is_backup_requested)
        return await self.call("POST", gateway_path("pvc-1") + "open-for-backup", user="node1")

    async def node_restic(self, access, *arguments):
        """Run restic as node1 on the repository of pvc-1."""
        client = self.server.plane.manager
        identity = {KEY_ANNOTATION: "0" * 64}
        with suppress(AlreadyExists):
            await client.create(
                NODES, core_v1.Node(metadata=meta_v1.ObjectMeta(name="node1", annotations=identity))
            )
        subject = pki.Subject(
            name="system:node:node1", organizations=("system:nodes",), uid=board_identity(identity)
        )
        pair = pki.issue(self.server.plane.secret.authorities.client, subject, utcnow())
        (self.folder / "node.pem").write_bytes(pair.certificate + pair.key)
        options = ("--insecure-tls", f"--tls-client-cert={self.folder}/node.pem")
        return await restic(
            f"rest:{self.server.url}{gateway_path('pvc-1')}", access["password"], *options, *arguments
        )

    async def upload(self, access, content, *options):
        """Create a snapshot of one file, and return its full ID."""
        (self.folder / "file").write_bytes(content)
        output = await self.node_restic(access, "backup", "--json", "--quiet", *options, self.folder / "file")
        prefix = json.loads(output.splitlines()[-1])["snapshot_id"]
        files = json.loads(await self.call("GET", gateway_path("pvc-1") + "snapshots/", user="node1"))
        return next(file["name"] for file in files if file["name"].startswith(prefix))

    async def report(self, **attempt):
        """Report the outcome of the requested backup, and return the status that the server then writes."""
        request = (await self.volume()).spec.backup_request
        report = {"node": "node1", "epoch": 1, "state": "Ready", "backup": {"request": request, **attempt}}
        await self.patch(status={"nodes": [report]})
        return (await self.volume(lambda volume: volume.status.backup.request == request)).status.backup

    async def back_up(self, content):
        status = await self.report(
            state="Succeeded", id=await self.upload(await self.open_for_backup(), content)
        )
        assert not status.due_since, status
        return status.id

    async def restore(self, backup=""):
        """Return the content of the file in a backup of pvc-1."""
        await self.patch(spec={"source": {"type": "Backup", "backup": backup}})
        access = await self.call("POST", gateway_path("pvc-1") + "open-for-restore", user="node1")
        content = await self.node_restic(access, "dump", "--no-lock", access["backup"], self.folder / "file")
        await self.patch(spec={"source": None})
        return content

    async def maintain(self):
        """Make the verification of pvc-1 due, and return its status afterward."""
        past = "2001-01-01T00:00:00Z"
        await self.patch(status={"backup": {"verifiedAt": past}})
        status = (await self.volume(lambda volume: volume.status.backup.verified_at != past)).status.backup
        assert status.maintenance_error == ""
        return status


@asynccontextmanager
async def backup_server(folder, monkeypatch):
    """Yield a running server whose backups are not configured yet."""
    monkeypatch.setattr(leader, "build_controllers", lambda *_arguments: [])
    (folder / "destination").mkdir()
    async with server_starter(folder, monkeypatch) as start:
        yield BackupServer(await start(), folder)
