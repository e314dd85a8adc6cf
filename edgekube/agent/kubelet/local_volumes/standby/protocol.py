"""Defines the messages between a primary and a standby. Each is msgpack, preceded by its length.

    Primary          Standby
    Hello            Stored, which names the newest copy. If that is current, the primary disconnects.
    Snapshot         Nothing
    Data...          Stored, after empty data has ended the stream
    Commit           Stored

For a plain directory, these messages take the place of the snapshot:

    Begin            Stored, which identifies the directory that will be updated
    Pass             Nothing. Both sides start rsync.
    Data..., Exited  Data..., Exited, Stored. Another Pass may follow.

The standby can send Failed instead of any message. Nodes may run different versions, so add only optional
fields.
"""

import asyncio
import hashlib
from typing import Annotated, Any, TypeVar

import msgspec

from edgekube.agent.kubelet.local_volumes.disk_images.base import COPY_PREFIX
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.lib.tasks import time_limit

MAX_FILES = 1_000_000
"""The limit on the files and directories in a plain directory. It bounds the memory of both agents."""
MAX_SPARSE_FILES = 1000
MAX_MESSAGE_BYTES = 8 * MAX_FILES + 16 * MAX_SPARSE_FILES + 1024
MAX_SIBLINGS = 255
MAX_ERROR_LENGTH = 500
SILENCE_TIMEOUT_SECONDS = 3600.0
"""The limit on the wait for a message. A slow disk can need this long. TCP detects a dead node sooner."""


class CopyError(EdgekubeError):
    """A standby copy could not be made or used."""


class Disconnected(CopyError):
    """The other node is unreachable, or does not accept the volume yet. Another attempt costs little."""


class FullCopyInterrupted(Disconnected):
    """The connection ended during a copy of all data, so the next attempt must send all of it again."""


class Message(msgspec.Struct, frozen=True, tag=True):
    """The base class of all messages."""


class Hello(Message, frozen=True):
    """Selects the volume."""

    volume: str
    epoch: int


class RequestPromise(Hello, frozen=True):
    """Replaces Hello on a connection that carries no copy. The standby responds with Promise."""

    boot_id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z.-]{1,64}\Z")]
    standbys: tuple[str, ...]
    """The nodes to which the primary sends this request."""


class Promise(Message, frozen=True):
    """Confirms that the standby will not take over the volume. See the module `promises`."""


class Stored(Message, frozen=True):
    """Identifies a snapshot or the contents of a directory. An empty ID means that the standby has none."""

    id: Annotated[str, msgspec.Meta(max_length=64)]
    is_outdated: bool = False
    """Whether the copy is from an earlier epoch."""


class Snapshot(Message, frozen=True, kw_only=True):
    """Starts the stream of a snapshot."""

    id: Annotated[str, msgspec.Meta(pattern=r"\Acopy-[0-9a-f]{16}-[0-9a-f]{16}\Z")]
    is_incremental: bool = False
    size_bytes: int = 0
    siblings: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_SIBLINGS)] = ()
    """The other volumes that have a snapshot of the same moment, with the same ID."""
    origin: Origin | None = None
    is_urgent: bool = False
    """Whether stopped pods wait for the copy."""


class Begin(Message, frozen=True):
    """Starts a copy of a plain directory."""

    origin: Origin | None = None


class Pass(Message, frozen=True):
    """Starts a run of rsync."""

    changed: bytes
    """The 8-byte path hashes of the files whose contents rsync must compare."""
    size_bytes: int
    holes: Annotated[bytes, msgspec.Meta(max_length=16 * MAX_SPARSE_FILES)] = b""
    """For each changed sparse file, its path hash and the total size of its holes, in 8 bytes each."""
    is_urgent: bool = False
    """Whether stopped pods wait for the pass."""


class Data(Message, frozen=True):
    """A part of a snapshot's stream, or of rsync's traffic."""

    data: bytes


class Exited(Message, frozen=True):
    """Ends rsync's traffic in one direction."""

    code: int
    output: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH)]


class Commit(Message, frozen=True):
    """Declares that the new copy is complete and consistent."""


class Failed(Message, frozen=True):
    """Ends the connection with an error."""

    message: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH)]
    is_temporary: bool = False


_ANY_MESSAGE: Any = (
    Hello | RequestPromise | Promise | Stored | Snapshot | Begin | Pass | Data | Exited | Commit | Failed
)
M = TypeVar("M", bound=Message)


def snapshot_prefix(standby: str) -> str:
    """Return the start of the names of the snapshots that a primary takes for one standby node."""
    return f"{COPY_PREFIX}{hashlib.sha256(standby.encode()).hexdigest()[:16]}-"


class Channel:
    """A connection to a node that has proved that it has the key with the digest `peer_key`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, peer_key: str) -> None:
        self._reader = reader
        self._writer = writer
        self.peer_key = peer_key

    async def send(self, message: Message) -> None:
        """Send a message. Raise Disconnected if the connection has ended."""
        data = msgspec.msgpack.encode(message)
        try:
            if self._writer.is_closing():
                raise ConnectionResetError
            self._writer.write(len(data).to_bytes(4) + data)
            async with time_limit(SILENCE_TIMEOUT_SECONDS):
                await self._writer.drain()
        except OSError as error:
            raise Disconnected("the connection was interrupted") from error

    async def receive(
        self,
        *expected: type[M],
        max_bytes: int = MAX_MESSAGE_BYTES,
        timeout_seconds: float | None = SILENCE_TIMEOUT_SECONDS,
    ) -> M:
        """Return the next message. Raise CopyError if there is none of an expected type."""
        try:
            async with time_limit(timeout_seconds):
                size = int.from_bytes(await self._reader.readexactly(4))
                if size > max_bytes:
                    raise CopyError(f"the other node sent a message of {size} bytes, which is too large")
                message = decode_msgpack(await self._reader.readexactly(size), _ANY_MESSAGE)
        except (OSError, EOFError) as error:
            raise Disconnected("the connection was interrupted") from error
        except MalformedData as error:
            raise CopyError("the other node sent a malformed message") from error
        if isinstance(message, Failed):
            raise (Disconnected if message.is_temporary else CopyError)(message.message)
        if not isinstance(message, expected):
            raise CopyError(f"the other node sent the unexpected message {type(message).__name__}")
        return message

    async def fail(self, error: Exception) -> None:
        """Send an error, and wait until the other node disconnects. Closing first could discard the error."""
        try:
            async with time_limit(30):
                await self.send(Failed(str(error)[:MAX_ERROR_LENGTH], isinstance(error, Disconnected)))
                while await self._reader.read(1 << 16):
                    pass
        except (OSError, Disconnected):
            return

    def close(self) -> None:
        """Close the connection at once."""
        abort(self._writer.transport)
