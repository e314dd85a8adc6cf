"""A backup destination in memory, for testing the server's rules without rclone and restic."""

import contextlib
import hashlib
import itertools
import time
from dataclasses import dataclass, field
from unittest.mock import AsyncMock, Mock

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.backups import Backup, BackupConfiguration, Destination, Retention
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import StatusError
from edgekube.lib.aio import Signal
from edgekube.lib.clock import format_time
from edgekube.server.backups import repository
from edgekube.server.backups.destination import DestinationConnection, Repositories
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.settings import BackupError

_VERSIONS = itertools.count(1)
KEY = "the master key of the tests"
ONLY_THE_LAST = Retention(last=1, daily=0, weekly=0, monthly=0)
CONFIGURATION = BackupConfiguration(
    destination=Destination(url="/backups"),
    key=KEY,
    retention=ONLY_THE_LAST,
    schedule="@every 24h",
    verify_schedule="@every 168h",
)


NO_IMAGES = Mock(needed=AsyncMock(return_value={}))


def digest(content):
    return hashlib.sha256(content).hexdigest()


def volume(name="pv", *, primary="a", report=(), backup=(), **spec):
    """Return a volume with the standby b, whose backup "now" is requested."""
    roles = {primary: "Primary", "b": "Standby"}
    placements = [{"node": node, "path": "/data", "role": role} for node, role in roles.items()]
    tree = {
        "metadata": {"name": name, "resourceVersion": str(next(_VERSIONS))},
        "spec": {"placements": placements, "backupRequest": "now"} | spec,
        "status": {
            "nodes": [{"node": primary, "epoch": 1, "state": "Ready"} | dict(report)],
            "backup": {"destination": "/backups"} | dict(backup),
        },
    }
    return msgspec.convert(tree, LocalVolume)


@dataclass
class FakeSettings:
    configuration: BackupConfiguration
    changed: Signal = field(default_factory=Signal)

    def current(self):
        return self.configuration

    def change(self, **fields):
        self.configuration = replace(self.configuration, **fields)
        self.changed.notify()


class MemoryDestination(Rclone):
    """A prepared destination. `log` has each write, deletion, sync and restic command.

    A restic command has no effect, and fails if `errors` has a message for it.
    """

    local_url = "http://edgekube:password@local"

    def __init__(self, monkeypatch):
        self.url = "/backups"
        self.files = {}
        self.log = []
        self.errors = {}
        self.restic = AsyncMock(side_effect=self._run_restic)
        self.repositories = Repositories(self, KEY)
        self.settings = Mock(current=lambda: CONFIGURATION, stored=lambda: CONFIGURATION, save=AsyncMock())
        self.connection = DestinationConnection(self.settings)
        self.connection._rclone = Mock(use=lambda: contextlib.nullcontext(self.repositories))
        self.add("server/keys", b"key")
        monkeypatch.setattr(repository, "background_command", lambda *_: [])
        monkeypatch.setattr(repository, "run_program", self.restic)

    def add(self, folder, content):
        self.files[f"{folder}/{digest(content)}"] = content
        return digest(content)

    async def add_backup(self, content, name="pv", **details):
        """Store and record a snapshot, clear the log, and return the snapshot's ID."""
        target = self.repositories.of(name)
        snapshot = self.add(f"{target.path}/snapshots", content)
        await target.add_record(
            Backup(id=snapshot, time=format_time(time.time()), **details), request=snapshot
        )
        self.log.clear()
        return snapshot

    async def add_complete_backup(self, content, name="pv"):
        """Like `add_backup`, but the repository of the volume also gets a key and an index."""
        self.add(f"volumes/{name}/keys", b"key")
        self.add(f"volumes/{name}/index", b"index")
        return await self.add_backup(content, name)

    async def _run_restic(self, *arguments, **_options):
        command = arguments[len(repository.RESTIC_OPTIONS) :]
        self.log.append(" ".join(command))
        error = self.errors.get(command[0], "")
        snapshot = (
            self.add("server/snapshots", str(self.restic.call_count).encode())
            if command[0] == "backup"
            else ""
        )
        return Mock(
            exit_code=int(bool(error)),
            stderr=error.encode(),
            stdout=msgspec.json.encode({"snapshot_id": snapshot[:8]}),
        )

    async def sync(self):
        self.log.append("sync")

    @contextlib.asynccontextmanager
    async def request(self, method, path, *, headers=None, body=None, missing_ok=False):
        if method in {"POST", "DELETE"}:
            self.log.append(f"{method} {path.rpartition('/')[0]}")
        if method == "DELETE":
            self.files.pop(path, None)
        elif isinstance(body, bytes):
            self.files[path] = body
        elif body is not None:
            await self._receive(path, body, int(headers["Content-Length"]))
        yield _Response(self.files, path)

    async def _receive(self, path, body, size):
        """Store a file as soon as its last byte has arrived, as rclone does."""
        content = b""
        try:
            async for chunk in body:
                content += chunk
                if len(content) == size:
                    self.files[path] = content
        except StatusError as error:
            raise BackupError("the connection to rclone failed") from error


class _Response:
    def __init__(self, files, path):
        self._files = files
        self._path = path
        self.status = 200
        self.headers = {}
        self.content = self

    async def json(self, **_options):
        return [
            {"name": path.rpartition("/")[2], "size": len(self._files[path])}
            for path in self._files
            if path.startswith(self._path)
        ]

    async def readexactly(self, _size):
        return self._files[self._path]

    async def iter_any(self):
        yield self._files[self._path]
