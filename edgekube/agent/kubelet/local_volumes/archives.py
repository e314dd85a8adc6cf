"""Exports and imports the files of a volume as a tar archive on a stream.

GNU tar runs in the sandbox of the backups, so neither an archive nor a pod's symbolic link can make it leave
the volume. An import is a source of data like a backup. The worker stops the pods before it, and replaces the
volume's directory only after the whole archive has arrived.
"""

import asyncio
import subprocess
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from edgekube.agent.kubelet.common.socket_relay import BLOCK_BYTES
from edgekube.agent.kubelet.local_volumes import sandbox
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.ownership import apply_fs_group
from edgekube.api.edge.local_volumes import ARCHIVE_CHANGED, ARCHIVE_READY
from edgekube.lib.aio import cancel_and_wait, open_in_thread
from edgekube.lib.filesystem.changes import fingerprint, has_changed
from edgekube.lib.process.expendable import BACKGROUND, KILLED, URGENT, killed_message
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.process.liveness import unless_hung
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import STDERR, STDIN, STDOUT, Stream

T = TypeVar("T")

IDLE_SECONDS = 60.0
"""The time for which an import waits for its client, because the pods are stopped meanwhile."""
TRAILER_BYTES = 16 << 10
"""More than the marker and the padding at the end of an archive."""
TAR = ("tar", "--file=-", f"--directory={sandbox.DATA}", "--numeric-owner", "--warning=none", "--acls")
ATTRIBUTES = ("--xattrs", "--xattrs-include=user.*", "--xattrs-include=security.capability")
FILES_CHANGED_EXIT_CODE = 1


async def export_archive(handle: NodeVolume, stream: Stream) -> None:
    """Send the volume's files. The end of the archive is sent only if all of them could be read."""
    await handle.verify()
    await stream.send(STDERR, ARCHIVE_READY)
    before = await asyncio.to_thread(fingerprint, handle.directory)
    async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
        trailer = await _run_tar(handle.directory, partial(_send_output, stream), extracts=False)
    await handle.verify()
    if await asyncio.to_thread(has_changed, handle.directory, before):
        await stream.send(STDERR, ARCHIVE_CHANGED)
    await stream.send(STDOUT, trailer)


async def offer_archive(handle: NodeVolume, stream: Stream, *, request: str) -> None:
    """Pass a stream to the `import_archive` call that waits for it, and return when that call has ended."""
    source = handle.volume.spec.source
    if source is None or source.request != request or handle.upload is None or handle.upload.done():
        raise VolumeError("the volume is not ready for the archive")
    ended = asyncio.Event()
    handle.upload.set_result((stream, ended))
    await ended.wait()


async def import_archive(handle: NodeVolume, scratch: Path) -> Path:
    """Implement PrepareData for the source Import."""
    upload = handle.upload = asyncio.get_running_loop().create_future()
    try:
        async with time_limit(IDLE_SECONDS):
            stream, _ = await upload
        await stream.send(STDERR, ARCHIVE_READY)
        async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
            await _run_tar(scratch, partial(_receive_input, stream), extracts=True)
    except TimeoutError as error:
        raise VolumeError(f"the import received no data for {IDLE_SECONDS:.0f} seconds") from error
    finally:
        handle.upload = None
        if upload.done() and not upload.cancelled():
            upload.result()[1].set()
    await asyncio.to_thread(sandbox.remove_devices, scratch)
    # A pod applies its fsGroup only before its first start, and the stopped pods continue after the import.
    for group in handle.fs_groups():
        await asyncio.to_thread(apply_fs_group, scratch, group, policy="Always")
    return scratch


async def _send_output(stream: Stream, tar: asyncio.subprocess.Process) -> bytes:
    """Send the output of tar, except for its last bytes, which are returned."""
    assert tar.stdout is not None
    held = b""
    while data := await tar.stdout.read(BLOCK_BYTES):
        held += data
        if len(held) > TRAILER_BYTES:
            await stream.send(STDOUT, held[:-TRAILER_BYTES])
            held = held[-TRAILER_BYTES:]
    return held


async def _receive_input(stream: Stream, tar: asyncio.subprocess.Process) -> None:
    """Pass the input to tar until the client ends it. tar itself accepts some truncated archives."""
    assert tar.stdin is not None
    with closing(tar.stdin):
        while True:
            async with time_limit(IDLE_SECONDS):
                frame = await stream.receive()
            if frame is None:
                raise VolumeError("the connection was closed before the end of the archive")
            if frame == (STDIN, b""):
                return
            try:
                tar.stdin.write(frame[1])
                await tar.stdin.drain()
            except ConnectionError:
                return  # With --ignore-zeros, tar exits early only if it has failed.


async def _run_tar(
    directory: Path,
    transfer: Callable[[asyncio.subprocess.Process], Coroutine[Any, Any, T]],
    *,
    extracts: bool,
) -> T:
    """Run tar together with `transfer`, and return the result of that. Raise VolumeError if tar fails."""
    action = (
        ("--extract", "--ignore-zeros") if extracts else ("--create", "--sparse", "--one-file-system", ".")
    )
    with closing(await open_in_thread(partial(sandbox.open_sandbox, directory, is_writable=extracts))) as box:
        tar = await asyncio.create_subprocess_exec(
            *sandbox.drop_privileges(),
            *(URGENT if extracts else BACKGROUND),
            *("nice", *TAR, *ATTRIBUTES, *action),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={"PATH": sandbox.SEARCH_PATH},
            preexec_fn=box.entry(),
        )
        waiting = asyncio.create_task(sandbox.first_errors(tar))
        try:
            result = await unless_hung(tar.pid, transfer(tar), name="tar")
            errors = await waiting
        finally:
            with suppress(ProcessLookupError):
                tar.kill()
            await cancel_and_wait(waiting)
            await tar.communicate()
    if tar.returncode == KILLED:
        raise VolumeError(killed_message("tar"))
    if tar.returncode and (extracts or errors or tar.returncode != FILES_CHANGED_EXIT_CODE):
        raise VolumeError(errors or f"tar has failed with the exit code {tar.returncode}")
    return result
