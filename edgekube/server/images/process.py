"""Runs docker-registry while a server needs it.

The registry has no authentication of its own. It listens on a Unix socket that only the server can reach, and
runs as a helper user. It has one repository for each namespace, and no tags.

See https://distribution.github.io/distribution/about/configuration/.
"""

import asyncio
import io
import os
import shutil
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp

from edgekube.api.errors import ServiceUnavailable
from edgekube.lib.aio import race
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.process.children import Child, Program, ProgramFailed, running
from edgekube.lib.process.expendable import KILLED, SERVICE, killed_message
from edgekube.lib.process.helper_users import REGISTRY_USER
from edgekube.lib.process.liveness import probe_connection
from edgekube.lib.process.on_demand import HelperUnavailable, Offer, OnDemand

PROGRAM = "docker-registry"
DATA = "data"
"""The subdirectory that the registry owns."""
SOCKET = "registry.sock"
CONFIGURATION_FILE = "config.yml"
CONFIGURATION = f"""\
version: 0.1
log:
  level: error
  accesslog:
    disabled: true
storage:
  filesystem:
    rootdirectory: {DATA}
  maintenance:
    uploadpurging:
      enabled: false
http:
  net: unix
  addr: {DATA}/{SOCKET}
  relativeurls: true
"""
IDLE_SECONDS = 300.0
START_TIMEOUT_SECONDS = 30.0
START_POLL_SECONDS = 0.02
RESPONSE_TIMEOUT_SECONDS = 600.0
"""The time that the registry may take to respond, which includes syncing a large layer to an SD card."""
MAX_MESSAGE_BYTES = 400


class RegistryProcess:
    """Starts the registry for the first request, and stops it after `idle_seconds` without a request.

    Requests work only while `run` is running. `folder` holds the registry's configuration and data.
    """

    def __init__(self, folder: Path, *, idle_seconds: float = IDLE_SECONDS) -> None:
        self._folder = folder
        self._process = OnDemand(PROGRAM, self._serve, idle_seconds=idle_seconds)

    @asynccontextmanager
    async def request(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | AsyncIterable[bytes] = b"",
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to the registry and yield its response, regardless of the status code.

        Args:
            path: A path such as `/v2/REPOSITORY/blobs/DIGEST`.

        Raises:
            ServiceUnavailable: The registry cannot be started, or the connection to it failed.
        """
        try:
            async with (
                self._process.use() as session,
                session.request(
                    method,
                    f"http://registry{path}",
                    params=query,
                    headers=headers,
                    data=io.BytesIO(body) if body and isinstance(body, bytes) else body or None,
                    allow_redirects=False,
                ) as response,
            ):
                yield response
        except aiohttp.ClientError as error:
            raise ServiceUnavailable(f"the server's connection to {PROGRAM} failed: {error}") from error
        except HelperUnavailable as error:
            raise ServiceUnavailable(str(error)) from error

    async def run(self) -> None:
        """Run the registry whenever a request needs it, until canceled."""
        await self._process.run()

    async def _serve(self, offer: Offer[aiohttp.ClientSession]) -> None:
        if shutil.which(PROGRAM) is None:
            raise HelperUnavailable(
                f"the server needs the program {PROGRAM} to store pushed images. "
                f"Install it on each server: {install_command(PROGRAM)}"
            )
        try:
            program = Program(
                (*SERVICE, *REGISTRY_USER.command(PROGRAM, "serve", CONFIGURATION_FILE)),
                cwd=self._folder,
                output=lambda _: None,  # The registry logs every request for a missing layer.
            )
            await asyncio.to_thread(self._prepare_folder)
            async with running(program) as child:
                await self._serve_until_idle(child, offer)
        except (OSError, ProgramFailed) as error:
            raise HelperUnavailable(f"the server cannot run {PROGRAM}: {error}") from error

    def _prepare_folder(self) -> None:
        REGISTRY_USER.share(self._folder, {CONFIGURATION_FILE: CONFIGURATION.encode()})
        data = self._folder / DATA
        data.mkdir(mode=0o700, exist_ok=True)
        (data / SOCKET).unlink(missing_ok=True)
        REGISTRY_USER.give(data)

    async def _serve_until_idle(self, child: Child, offer: Offer[aiohttp.ClientSession]) -> None:
        descriptor = await child.wait_until_ready(self._wait_for_socket(), seconds=START_TIMEOUT_SECONDS)
        path = f"/proc/self/fd/{descriptor}"
        try:
            async with aiohttp.ClientSession(
                connector=aiohttp.UnixConnector(path, force_close=True, limit=0),
                timeout=aiohttp.ClientTimeout(total=None, sock_read=RESPONSE_TIMEOUT_SECONDS),
                auto_decompress=False,
            ) as session:
                failure = child.raise_on_exit(lambda: probe_connection(asyncio.open_unix_connection(path)))
                await race(failure, offer(session))
        except ProgramFailed as error:
            if child.exit_code == KILLED:
                raise HelperUnavailable(killed_message(PROGRAM, "server")) from error
            raise
        finally:
            os.close(descriptor)

    async def _wait_for_socket(self) -> int:
        """Return a descriptor of the registry's socket when it accepts connections.

        The socket's path could be too long to connect to, and the registry could replace it with a link.
        """
        while True:
            await asyncio.sleep(START_POLL_SECONDS)
            with suppress(FileNotFoundError, ConnectionRefusedError):
                descriptor = open_beneath(self._folder / DATA, SOCKET)
                try:
                    _, writer = await asyncio.open_unix_connection(f"/proc/self/fd/{descriptor}")
                    writer.close()
                    return os.dup(descriptor)
                finally:
                    os.close(descriptor)
