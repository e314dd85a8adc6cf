"""Runs `rclone serve restic`, which gives a directory, SFTP and S3 the same HTTP interface.

rclone 1.60 cannot listen on a Unix socket, so it uses a loopback port with a random password. Credentials
reach it through its environment and through files in memory.

See https://restic.readthedocs.io/en/stable/100_references.html#rest-backend.
"""

import asyncio
import hashlib
import os
import re
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

import aiohttp

from edgekube.api.edge.backups import Destination
from edgekube.api.errors import BadRequest
from edgekube.lib.aio import Signal
from edgekube.lib.process.children import Child, Program, ProgramFailed, ProgramHung, running
from edgekube.lib.process.expendable import KILLED, killed_message
from edgekube.lib.process.helper_users import BACKUP_USER, HelperUser
from edgekube.lib.process.liveness import probe_connection
from edgekube.lib.process.programs import memory_file, run_program
from edgekube.lib.tasks import time_limit
from edgekube.server.backups.programs import background_command, go_environment
from edgekube.server.backups.settings import BackupError

ARGUMENTS = (
    "--addr=127.0.0.1:0",
    "--config=/dev/null",
    "--cache-objects=false",  # Other servers change the same files.
    "--buffer-size=0",
    "--local-no-preallocate",
    "--contimeout=15s",
    "--timeout=2m",
    "--low-level-retries=2",
)
LIST_TYPE = "application/vnd.x.restic.rest.v2"
LISTENING = re.compile(r"Serving restic REST API on \[?http://(127\.0\.0\.1:\d+)")
LOG_PREFIX = re.compile(
    r"^[\d/]+ [\d:]+ (?:[A-Z]+ ?: )?(?:Failed to create file system for \S+ (?:NewFs: )?)?", re.MULTILINE
)
GO_VALUE = re.compile(r"list failed: &?\w+\.\w+\{")
"""Matches a message of rclone 1.60 that prints an internal structure instead of the cause."""
START_TIMEOUT_SECONDS = 120.0
RESPONSE_TIMEOUT_SECONDS = 600.0
LOG_WAIT_SECONDS = 1.0
MAX_MESSAGE_LENGTH = 400
SMALL_FILE_BYTES = 64 << 10
SSH_PORT = 22
REMEDIES = {
    "knownhosts:": "The SFTP server's host key is not among the configured ones. If it has really changed, "
    "run `edgekube backup configure` again with all host keys of that server",
    "unable to authenticate": "Add the public SSH key to the user's authorized_keys file",
    "read-only file system": "systemd lets the server write only to its own directory. Run `sudo systemctl "
    "edit edgekube-server`, add the directory to ReadWritePaths under [Service], and restart the server",
}
"""The remedy for each part of an error message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """The settings of an rclone backend. `files` holds the content for each option that names a file."""

    type: str
    path: str
    options: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)


def plan_backend(destination: Destination) -> Backend:
    """Translate a destination into rclone's settings. Raise BadRequest if it is invalid."""
    url = destination.url
    texts = (url, destination.access_key_id, destination.secret_access_key, destination.region)
    if not "".join((*texts, *destination.host_keys)).isprintable():
        raise BadRequest("the destination and its credentials must not contain control characters")
    if url.startswith("/"):
        return Backend(type="local", path=url)
    with suppress(ValueError):
        parts = urlsplit(url.removeprefix("s3:"))
        if parts.hostname and parts.port != 0 and parts.path.strip("/") and not parts.password:
            if url.startswith("sftp://") and parts.username:
                return _sftp_backend(destination, parts)
            if url.startswith(("s3:https://", "s3:http://")):
                return _s3_backend(destination, parts)
    raise BadRequest(
        "destination.url must be /DIRECTORY, sftp://USER@HOST[:PORT]/DIRECTORY or "
        "s3:https://HOST[:PORT]/BUCKET[/PREFIX]"
    )


def _sftp_backend(destination: Destination, parts: SplitResult) -> Backend:
    if not (destination.ssh_key and destination.host_keys):
        raise BadRequest("SFTP requires destination.sshKey and destination.hostKeys")
    host = parts.hostname or ""
    port = parts.port or SSH_PORT
    return Backend(
        type="sftp",
        path=parts.path,
        options={
            "host": f"[{host}]" if ":" in host else host,
            "port": str(port),
            "user": parts.username or "",
            "shell_type": "none",
            "disable_hashcheck": "true",
            "set_modtime": "false",
        },
        files={
            "key_file": destination.ssh_key,
            "known_hosts_file": "".join(f"[{host}]:{port} {key}\n" for key in destination.host_keys),
        },
    )


def _s3_backend(destination: Destination, parts: SplitResult) -> Backend:
    if not (destination.access_key_id and destination.secret_access_key):
        raise BadRequest("S3 requires destination.accessKeyId and destination.secretAccessKey")
    options = {
        "provider": "Other",
        "endpoint": f"{parts.scheme}://{parts.netloc}",
        "access_key_id": destination.access_key_id,
        "secret_access_key": destination.secret_access_key,
        "region": destination.region,
        "no_check_bucket": "true",
    }
    return Backend(type="s3", path=parts.path.strip("/"), options=options)


class _RcloneLog:
    """Follows rclone's log, because its HTTP responses do not contain the cause of an error."""

    def __init__(self) -> None:
        self.address = ""
        self.last_message = ""
        self.message_count = 0
        self.changed = Signal()

    def receive(self, lines: str) -> None:
        for message in LOG_PREFIX.split(lines):
            if not self.address and (listening := LISTENING.search(message)):
                self.address = listening[1]
                self.last_message = ""
            elif message.strip() and not GO_VALUE.search(message):
                self.last_message = " ".join(message.split())
                self.message_count += 1
        self.changed.notify()


class Rclone:
    """The files at a destination. Paths are relative to it, and all methods raise BackupError."""

    def __init__(
        self, url: str, child: Child, *, log: _RcloneLog, session: aiohttp.ClientSession, password: str
    ) -> None:
        self.url = url
        self._child = child
        self._log = log
        self._session = session
        self._password = password

    @property
    def local_url(self) -> str:
        """The URL of rclone's HTTP server, with its password."""
        return f"http://edgekube:{self._password}@{self._log.address}"

    async def wait_until_listening(self) -> None:
        """Wait until rclone has connected to the destination and accepts requests."""
        listening = self._log.changed.until(lambda: bool(self._log.address))
        try:
            await self._child.wait_until_ready(listening, seconds=START_TIMEOUT_SECONDS)
        except ProgramFailed as error:
            self._explain_exit(error)
            raise self.failure("it does not respond") from error

    async def raise_on_exit(self) -> None:
        """Raise BackupError when rclone exits or hangs."""
        host, port = self._log.address.split(":")
        try:
            await self._child.raise_on_exit(lambda: probe_connection(asyncio.open_connection(host, port)))
        except ProgramFailed as error:
            self._explain_exit(error)
            raise self.failure("rclone has exited") from error

    def _explain_exit(self, error: ProgramFailed) -> None:
        """Record a cause that rclone could not log, so that the interrupted requests report it."""
        if isinstance(error, ProgramHung):
            self._log.receive("rclone hung and was killed")
        elif self._child.exit_code == KILLED:
            self._log.receive(killed_message("rclone", "server"))

    async def _request_failure(self, fallback: str, *, earlier_messages: int) -> BackupError:
        """Return the error of a request. rclone's message can arrive after its response."""
        try:
            async with time_limit(LOG_WAIT_SECONDS):
                await self._log.changed.until(lambda: self._log.message_count > earlier_messages)
        except TimeoutError:
            self._log.last_message = ""
        return self.failure(fallback)

    def failure(self, fallback: str) -> BackupError:
        """Return an error with the cause that rclone logged last, or with `fallback` if there is none."""
        cause = self._log.last_message[-MAX_MESSAGE_LENGTH:] or fallback
        remedy = "".join(f". {text}" for symptom, text in REMEDIES.items() if symptom in cause)
        return BackupError(f"cannot use the backup destination {self.url}: {cause}{remedy}")

    @asynccontextmanager
    async def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes | AsyncIterable[bytes] | None = None,
        missing_ok: bool = False,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request, and yield the response if it is successful.

        `missing_ok` also accepts the status 404. rclone 1.60 returns it for connection errors too, so only
        `names` can prove that a file does not exist.
        """
        if self._session.closed:
            raise self.failure("rclone has stopped")
        failure = partial(self._request_failure, earlier_messages=self._log.message_count)
        try:
            async with self._session.request(
                method,
                f"{self.local_url}/{path}",
                headers={"Accept": LIST_TYPE, **(headers or {})},
                data=body,
            ) as response:
                if not (response.ok or (missing_ok and response.status == 404)):
                    raise await failure(
                        f"the request for {path} failed. Check the connection and the credentials"
                    )
                yield response
        except aiohttp.ClientError as error:
            raise await failure(f"the connection to rclone failed: {error}") from error

    async def names(self, folder: str) -> frozenset[str]:
        """Return the base names of all files below a directory. A missing directory has none."""
        return frozenset(await self.sizes(folder))

    async def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file below a directory, by its base name."""
        async with self.request("GET", f"{folder}/") as response:
            return {entry["name"]: entry["size"] for entry in await response.json(content_type=None)}

    async def read(self, path: str, *, limit: int = SMALL_FILE_BYTES) -> bytes:
        """Return the first `limit` bytes of a file."""
        async with self.request("GET", path) as response:
            try:
                return await response.content.readexactly(limit)
            except asyncio.IncompleteReadError as end:
                return end.partial

    async def is_intact(self, path: str) -> bool:
        """Return whether a file of restic has the SHA-256 digest that is its name."""
        digest = hashlib.sha256()
        async with self.request("GET", path) as response:
            async for chunk in response.content.iter_any():
                digest.update(chunk)
        return path.endswith(digest.hexdigest())

    async def write(self, path: str, content: bytes) -> None:
        """Create or replace a file. A failure can leave a part of it."""
        async with self.request("POST", path, body=content):
            pass

    async def delete(self, path: str, *, missing_ok: bool = False) -> None:
        """Delete a file."""
        async with self.request("DELETE", path, missing_ok=missing_ok):
            pass

    async def check_writable(self) -> None:
        """Create and delete a file. Unlike a failed listing, a failed write always reveals its cause."""
        probe = f"write-test-{secrets.token_hex(4)}"
        await self.write(probe, b"edgekube")
        await self.delete(probe)

    async def sync(self) -> None:
        """Flush a local destination to its disk, which rclone does not do."""
        if self.url.startswith("/"):
            result = await run_program("sync", "--file-system", self.url)
            if result.exit_code:
                raise BackupError(f"cannot write to {self.url}: {result.stderr.decode(errors='replace')}")


@asynccontextmanager
async def run_rclone(destination: Destination) -> AsyncIterator[Rclone]:
    """Run rclone for a destination until the context exits.

    Raises:
        BadRequest: The destination is invalid.
        BackupError: rclone is not installed, or it cannot reach the destination.
    """
    password = secrets.token_hex(16)
    log = _RcloneLog()
    async with AsyncExitStack() as stack:
        try:
            child = await _start(plan_backend(destination), password, log=log, stack=stack)
        except (OSError, ProgramFailed) as error:
            raise BackupError(f"cannot run rclone for {destination.url}: {error}") from error
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(force_close=True, limit=0),
            timeout=aiohttp.ClientTimeout(total=None, sock_read=RESPONSE_TIMEOUT_SECONDS),
        ) as session:
            rclone = Rclone(destination.url, child, log=log, session=session, password=password)
            await rclone.wait_until_listening()
            yield rclone


async def _start(backend: Backend, password: str, *, log: _RcloneLog, stack: AsyncExitStack) -> Child:
    user = BACKUP_USER
    if backend.type == "local":
        # A FAT disk or an NFS share cannot be given to another user.
        user = HelperUser(os.geteuid())
        if not await asyncio.to_thread(Path(backend.path).is_dir):
            raise BackupError(
                f"the server has no directory {backend.path}. Check the path, and that its disk is mounted. "
                "To start new backups there instead, create the directory and pass it to "
                "`edgekube backup configure`"
            )
    files = {name: stack.enter_context(memory_file(text.encode())) for name, text in backend.files.items()}
    options = {**backend.options, **{name: f"/proc/self/fd/{file}" for name, file in files.items()}}
    variables = {f"RCLONE_{backend.type}_{name}".upper(): value for name, value in options.items()}
    remote = f":{backend.type}:{backend.path}"
    program = Program(
        (*background_command("rclone", user, is_service=True), "serve", "restic", *ARGUMENTS, remote),
        cwd=Path("/"),
        env=go_environment(RCLONE_USER="edgekube", RCLONE_PASS=password, **variables),
        files=tuple(files.values()),
        output=log.receive,
    )
    return await stack.enter_async_context(running(program))
