"""Copies a plain directory, for a move or for its conversion to a disk image.

Passes that run while the pods run only shorten the final pass, for which the pods have stopped. That pass
fails if any file changes, so another writer causes an error and never a damaged copy.
"""

import asyncio
import contextlib
import socket
from functools import partial
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import Channel, CopyError, Pass, Stored
from edgekube.agent.kubelet.local_volumes.standby.scan import Scan, invalidate, scan
from edgekube.agent.kubelet.local_volumes.standby.space import DiskReserve
from edgekube.lib.aio import finish_in_thread, race
from edgekube.lib.filesystem.changes import entries, has_changed


async def send_pass(
    channel: Channel, directory: Path, *, base: Scan | None, is_final: bool
) -> tuple[str, Scan | None]:
    """Update the other end's directory, which has the contents `base`, or unknown contents if that is None.

    Returns:
        The ID of that directory, and its contents for the next pass.

    Raises:
        CopyError: The pass has failed.
    """
    rsync.require_rsync("primary")
    contents, request = await asyncio.to_thread(scan, directory, base)
    await channel.send(replace(request, is_urgent=is_final))
    if request.holes:
        # The outcome does not matter, because the next run sends any file that is still missing.
        await rsync.send(channel, directory, create_sparse=True, is_urgent=is_final)
        await channel.receive(Stored)
        await channel.send(Pass(b"", 0, is_urgent=is_final))
    outcome = await rsync.send(channel, directory, is_urgent=is_final)
    stored = await channel.receive(Stored)
    is_changing = await asyncio.to_thread(has_changed, directory, contents.fingerprint)
    if is_changing and is_final:
        raise CopyError(f"the pods have stopped, but another program still writes to {directory}")
    # A running pod causes errors when it truncates or deletes a file that rsync is about to read.
    if outcome.code and not (is_changing and outcome.code in {rsync.FILES_VANISHED, rsync.PARTIAL_TRANSFER}):
        raise CopyError(f"rsync failed with exit code {outcome.code}: {outcome.output}")
    return stored.id, base if outcome.code == rsync.PARTIAL_TRANSFER else contents


async def receive_pass(channel: Channel, request: Pass, *, directory: Path, reserve: DiskReserve) -> bool:
    """Update a directory, and return whether rsync has succeeded."""
    rsync.require_rsync("standby")
    size_bytes = await finish_in_thread(partial(invalidate, directory, request))
    receive = partial(rsync.receive, channel, directory, is_urgent=request.is_urgent)
    outcome = await reserve.keep_during(receive, expected_bytes=request.size_bytes - size_bytes)
    await channel.send(Stored(await asyncio.to_thread(id_of, directory)))
    return outcome.code == 0


def id_of(directory: Path) -> str:
    """Return an ID that changes if anything modifies or deletes a file. This function blocks."""
    return f"{sum(entry.stamp for entry in entries(directory)):x}"


async def copy_locally(
    source: Path, target: Path, *, reserve: DiskReserve, base: Scan | None = None, is_final: bool = False
) -> Scan | None:
    """Run both ends of a pass on this node, and return the contents of `target` for the next pass."""

    async def receive(channel: Channel) -> NoReturn:
        while True:
            await receive_pass(channel, await channel.receive(Pass), directory=target, reserve=reserve)

    with contextlib.ExitStack() as cleanup:
        channels = []
        for end in socket.socketpair():
            channel = Channel(*await asyncio.open_connection(sock=end), peer_key="")
            channels.append(cleanup.enter_context(contextlib.closing(channel)))
        _, contents = await race(
            send_pass(channels[0], source, base=base, is_final=is_final), receive(channels[1])
        )
    return contents
