"""Receives copies on a standby node. The port is open only while a volume has the role Standby here."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.standby import rsync
from edgekube.agent.kubelet.local_volumes.standby.peers import HANDSHAKE_TIMEOUT_SECONDS, Peers
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Channel,
    Commit,
    CopyError,
    Directory,
    Disconnected,
    Hello,
    Pass,
)
from edgekube.agent.kubelet.local_volumes.standby.scan import invalidate
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore, DiskFull
from edgekube.api.edge.local_volumes import primary_of
from edgekube.lib.aio import Signal, race
from edgekube.lib.filesystem.disk_usage import disk_usage
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of
from edgekube.lib.process.programs import run_program
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.lib.tasks import TaskGroup, time_limit

log = logging.getLogger(__name__)

MAX_HANDSHAKES = 8
MAX_HELLO_BYTES = 1024
SPACE_CHECK_SECONDS = 0.2
LISTEN_RETRY_SECONDS = 10.0
T = TypeVar("T")


async def promote(handle: VolumeHandle, _scratch: Path) -> Path:
    """Return the directory of the newest complete copy. This implements the source Standby."""
    return await _finish_in_thread(CopyStore(handle.private_dir).keep_only_newest)


class Receiver:
    """Accepts the connections of primaries, and passes each to the task of its volume."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._volumes: dict[str, _StandbyVolume] = {}
        self._listening = asyncio.Lock()

    async def run(self, handle: VolumeHandle) -> None:
        """Receive the copies of one volume until the task is canceled."""
        name = handle.volume.metadata.name
        volume = _StandbyVolume(handle, self._peers)
        await volume.report()
        self._volumes[name] = volume
        try:
            await supervise(
                Component("copies", volume.run, restart=Restart.WITH_PARENT),
                Component("listener", self._listen, restart=Restart.WITH_PARENT),
            )
        finally:
            del self._volumes[name]
            volume.offer(None)

    async def _listen(self) -> None:
        # The task of one volume listens for all. When it ends, the task of another volume continues.
        async with self._listening:
            while True:
                try:
                    await self._accept_connections()
                except* OSError as errors:
                    message = f"cannot listen on TCP port {self._peers.port}: {errors.exceptions[0]}"
                    for volume in tuple(self._volumes.values()):
                        await volume.report(message)
                await asyncio.sleep(LISTEN_RETRY_SECONDS)

    async def _accept_connections(self) -> None:
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        limit = FairConnectionLimit(MAX_HANDSHAKES)
        with socket.create_server(("", self._peers.port), family=family, dualstack_ipv6=has_ipv6) as listener:
            listener.settimeout(0)
            async with TaskGroup() as group:
                while True:
                    sock, address = await asyncio.get_running_loop().sock_accept(listener)
                    group.create_task(self._admit(sock, network_of(address[0]), limit=limit))
                    await asyncio.sleep(0.01)  # A flood of connections must not occupy the event loop.

    async def _admit(self, sock: socket.socket, client: str, *, limit: FairConnectionLimit) -> None:
        limit.add(client, sock, sock)
        try:
            async with time_limit(HANDSHAKE_TIMEOUT_SECONDS):
                keys = {volume.primary_key() for volume in self._volumes.values()}
                await self._dispatch(await self._peers.accept(sock, keys))
        except (OSError, ValueError, CopyError) as error:
            log.debug("refused a connection for standby copies from %s: %s", client, error)
        finally:
            limit.pop(client, sock)

    async def _dispatch(self, channel: Channel) -> None:
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(channel.close)
            hello = await channel.receive(Hello, max_bytes=MAX_HELLO_BYTES)
            volume = self._volumes.get(hello.volume)
            if volume is None or volume.primary_key() != channel.peer_key:
                await channel.fail(Disconnected("the standby does not accept this volume from this node"))
            elif hello.epoch != volume.epoch:
                await channel.fail(
                    Disconnected(f"the standby expects epoch {volume.epoch}, not {hello.epoch}")
                )
            else:
                volume.offer(channel)
                cleanup.pop_all()


class _StandbyVolume:
    """Serves one volume in one epoch. A new connection replaces the previous one, which may be dead."""

    def __init__(self, handle: VolumeHandle, peers: Peers) -> None:
        self.epoch = handle.volume.spec.epoch
        self._handle = handle
        self._peers = peers
        self._store = CopyStore(handle.private_dir)
        self._next: Channel | None = None
        self._offered = Signal()
        self._problem = ""

    def primary_key(self) -> str:
        primary = primary_of(self._handle.volume)
        return self._peers.key_of(primary.node) if primary else ""

    def offer(self, channel: Channel | None) -> None:
        if self._next is not None:
            self._next.close()
        self._next = channel
        self._offered.notify()

    async def report(self, problem: str = "") -> None:
        try:
            copies = await asyncio.to_thread(self._store.copies)
        except OSError as error:
            self._handle.report_copy(is_complete=False, message=f"cannot read the copies: {error}")
        else:
            is_complete = bool(copies) and copies[-1].epoch >= self.epoch
            self._handle.report_copy(is_complete=is_complete, message=problem)

    async def run(self) -> None:
        while True:
            await self._offered.until_changed(lambda: self._next, None)
            assert self._next is not None
            with contextlib.closing(self._next) as channel:
                self._next = None
                await race(self._serve(channel), self._offered.until_changed(lambda: self._next, None))

    async def _serve(self, channel: Channel) -> None:
        try:
            newest = await asyncio.to_thread(self._store.newest_id, self.epoch)
            await self.report(self._problem)
            await channel.send(Directory(newest))
            await channel.receive(Begin)
            await self._receive_copy(channel)
        except Disconnected:
            return
        except (CopyError, OSError) as error:
            self._problem = str(error)
            await self.report(self._problem)
            await channel.fail(error)

    async def _receive_copy(self, channel: Channel) -> None:
        rsync.require_rsync("standby")
        await channel.send(Directory(await _finish_in_thread(self._store.begin)))
        is_complete = False
        while isinstance(request := await channel.receive(Pass, Commit), Pass):
            is_complete = await self._receive_pass(channel, request)
        if not is_complete or channel.peer_key != self.primary_key():
            raise CopyError("the copy is incomplete, or its sender is no longer the primary")
        copy_id = await _finish_in_thread(partial(self._store.commit, self.epoch))
        self._problem = ""
        await self.report()
        await channel.send(Directory(copy_id, await self._duplicate_first_copy()))
        await channel.receive()  # Wait until the primary disconnects.

    async def _receive_pass(self, channel: Channel, request: Pass) -> bool:
        store = self._store
        size_bytes = await _finish_in_thread(partial(invalidate, store.partial, request))
        try:
            # This avoids writing a copy that cannot fit. The primary may lie, so the disk is also watched.
            await asyncio.to_thread(store.require_space, max(request.size_bytes - size_bytes, 0))
            outcome = await race(rsync.receive(channel, store.partial), self._watch_space())
            await asyncio.to_thread(store.require_space)
        except DiskFull:
            await _finish_in_thread(store.discard_partial)
            raise
        return outcome.code == 0

    async def _watch_space(self) -> NoReturn:
        while True:
            await asyncio.sleep(SPACE_CHECK_SECONDS)
            await asyncio.to_thread(self._store.require_space)

    async def _duplicate_first_copy(self) -> str:
        """Fill the second directory from the first, and return its ID, or "" if that was not done.

        Otherwise, the second copy would send everything again. During a move, the pod waits for that copy.
        """
        store = self._store
        first, *others = await asyncio.to_thread(store.copies)
        if others:
            return ""
        command = (
            "setpriv",
            "--pdeathsig=KILL",
            "cp",
            "--archive",
            "--preserve=xattr",
            "--no-target-directory",
        )
        with contextlib.suppress(DiskFull):
            await asyncio.to_thread(lambda: store.require_space(disk_usage(first.path).size))
            copying = run_program(*command, str(first.path), str(store.partial), max_output_bytes=0)
            # That check does not cover the inodes that the copy needs.
            if (await race(copying, self._watch_space())).exit_code == 0:
                await asyncio.to_thread(store.require_space)
                return await _finish_in_thread(partial(store.commit, self.epoch))
        await _finish_in_thread(store.discard_partial)
        return ""


async def _finish_in_thread(work: Callable[[], T]) -> T:
    """Call `work` in a thread. A cancellation waits for it, because the next step may use the same files."""
    future = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        return await asyncio.shield(future)
    finally:
        while not future.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([future])
