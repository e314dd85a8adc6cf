"""Stop a server that comes back after one of its nodes has taken over the cluster.

Both servers have the same CAs, so certificates cannot distinguish them. Each server therefore has a random
secret, whose hash is its ID. The secret leaves the server only inside an encrypted snapshot. A node that
takes over publishes the secret, which proves that the owner has opened that snapshot with the backup key.

The old server stops permanently when it finds its secret on a node. Independently of that, the new server
sends the IDs of its predecessors to all nodes, which then refuse those servers.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import aiohttp
import msgspec
from msgspec.structs import replace

from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import Audience, Route, json_response
from edgekube.config.membership import ClusterFacts
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.problems import Problem, ProblemError
from edgekube.lib.tasks import gather
from edgekube.server.security import server_files

PREDECESSORS_PATH = "/edgekube/v1/predecessors"
"""The API route that returns the secrets of the servers that this one has replaced."""
PROBE_TIMEOUT_SECONDS = 2.0
PROBE_INTERVAL_SECONDS = 15.0
MAX_RESPONSE_BYTES = 16 << 10


class SuccessionRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of one server machine. A restore never copies it to another machine.

    Attributes:
        predecessors: The secrets of the servers that this one has replaced, oldest first.
        holders: The address of each node that may have a snapshot of this server, by node name.
    """

    secret: str = ""
    predecessors: tuple[str, ...] = ()
    holders: Mapping[str, str] = {}

    def successor(self) -> "SuccessionRecord":
        """Return the record of a new server that replaces this one."""
        return replace(self, secret=secrets.token_hex(16), predecessors=(*self.predecessors, self.secret))


def read_record(paths: ServerPaths) -> SuccessionRecord:
    """Return the record in a server's directory, or an empty one if there is none."""
    try:
        data = server_files.read_file(paths.root, server_files.SUCCESSION)
        return msgspec.json.decode(data, type=SuccessionRecord)
    except (FileNotFoundError, DamagedFile, msgspec.DecodeError):
        return SuccessionRecord()


def _id_of(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()[:32] if secret else ""


class Succession:
    """Keeps the record of a running server. `port` is its API port, which a successor also uses."""

    def __init__(self, paths: ServerPaths, port: int) -> None:
        self._paths = paths
        self._port = port
        self.record = read_record(paths)
        self.route = Route("GET", PREDECESSORS_PATH, handler=self._show_predecessors, allow=Audience.EVERYONE)

    async def _show_predecessors(self, _request: Request) -> Response:
        return json_response(self.record.predecessors)

    def add_to(self, facts: ClusterFacts) -> ClusterFacts:
        """Return the settings for nodes, with the IDs of this server and of its predecessors."""
        return replace(
            facts,
            server_id=_id_of(self.record.secret),
            replaced_servers=tuple(map(_id_of, self.record.predecessors)),
        )

    async def save_holders(self, holders: Mapping[str, str]) -> None:
        """Record the nodes that may take over, and create the secret if necessary. Can raise OSError."""
        record = replace(self.record, secret=self.record.secret or secrets.token_hex(16), holders=holders)
        if record != self.record:
            await asyncio.to_thread(
                server_files.write_file,
                self._paths.root,
                server_files.SUCCESSION,
                msgspec.json.encode(record),
            )
            self.record = record

    async def prepare(self) -> None:
        """Raise ProblemError if this server was replaced. Call this before the server accepts clients."""
        if self._paths.successor.exists():
            raise _replaced_by(self._paths.successor.read_text(errors="replace"))
        await self._check(self.record.holders)
        # A full disk must not stop the server. No node receives a snapshot until the record is saved.
        with suppress(OSError):
            await self.save_holders(self.record.holders)

    async def watch(self, is_connected: Callable[[str], bool]) -> None:
        """Raise ProblemError as soon as an offline node has become a server."""
        while True:
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)
            await self._check(name for name in self.record.holders if not is_connected(name))

    async def _check(self, nodes: Iterable[str]) -> None:
        addresses = {name: self.record.holders[name] for name in nodes}
        responses = await gather(*(_fetch_predecessors(each, self._port) for each in addresses.values()))
        for name, response in zip(addresses, responses, strict=True):
            if self.record.secret.encode() in response:
                with suppress(OSError):
                    await asyncio.to_thread(write_atomic, self._paths.successor, name.encode())
                raise _replaced_by(name)


async def _fetch_predecessors(address: str, port: int) -> bytes:
    """Return the response of a machine, or b"". The secret is the proof, so TLS need not verify the peer."""
    url = f"https://{url_host(address)}:{port}{PREDECESSORS_PATH}"
    timeout = aiohttp.ClientTimeout(total=PROBE_TIMEOUT_SECONDS)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as session,
            session.get(url, ssl=unverified_context(), allow_redirects=False) as response,
        ):
            return await response.content.readexactly(MAX_RESPONSE_BYTES)
    except asyncio.IncompleteReadError as end:
        return end.partial
    except (aiohttp.ClientError, OSError):
        return b""


def _replaced_by(node: str) -> ProblemError:
    return ProblemError(Problem(reason="ServerReplaced", message=f"{node} has taken over as the server"))
