"""Receives copies on a standby node. The port is open only while a volume has the role Standby here."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import COPY_PREFIX, DiskImages
from edgekube.agent.kubelet.local_volumes.standby.intake import Intake
from edgekube.agent.kubelet.local_volumes.standby.peers import HANDSHAKE_TIMEOUT_SECONDS, Peers
from edgekube.agent.kubelet.local_volumes.standby.promise_requests import answer_request
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Channel,
    CopyError,
    Disconnected,
    Hello,
    RequestPromise,
    Stored,
)
from edgekube.api.edge.local_volumes import primary_of
from edgekube.lib.aio import Signal, finish_in_thread, race
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.lib.tasks import TaskGroup, time_limit

log = logging.getLogger(__name__)

MAX_HANDSHAKES = 8
MAX_HELLO_BYTES = 1024
LISTEN_RETRY_SECONDS = 10.0


class Receiver:
    """Accepts the connections of primaries, and passes each to the task of its volume."""

    def __init__(self, peers: Peers, images: DiskImages) -> None:
        self._peers = peers
        self._images = images
        self._volumes: dict[str, _StandbyVolume] = {}
        self._listening = asyncio.Lock()

    async def run(self, handle: VolumeHandle) -> None:
        """Receive the copies of one volume until the task is canceled."""
        name = handle.volume.metadata.name
        volume = _StandbyVolume(handle, self._peers, images=self._images, others=self._volumes)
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
            elif isinstance(hello, RequestPromise):
                await answer_request(
                    channel, hello, handle=volume.handle, is_standby=lambda: volume in self._volumes.values()
                )
            else:
                volume.offer(channel)
                cleanup.pop_all()


class _StandbyVolume:
    """Serves one volume in one epoch. A new connection replaces the previous one, which may be dead."""

    def __init__(
        self,
        handle: VolumeHandle,
        peers: Peers,
        *,
        images: DiskImages,
        others: Mapping[str, "_StandbyVolume"],
    ) -> None:
        self.epoch = handle.volume.spec.epoch
        self._handle = handle
        self._peers = peers
        self._intake = Intake(handle, images)
        self._others = others
        self.private_dir = handle.private_dir
        self._next: Channel | None = None
        self._offered = Signal()
        self._problem = ""

    @property
    def handle(self) -> VolumeHandle:
        return self._handle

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
            is_complete = await finish_in_thread(self._intake.is_complete)
        except OSError as error:
            self._handle.report_copy(is_complete=False, message=f"cannot read the copies: {error}")
        else:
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
            newest = await finish_in_thread(self._intake.offer)
            await self.report(self._problem)
            await channel.send(newest)
            copy_id = await self._handle.space.unless_stopped(COPY_PREFIX, partial(self._store, channel))
            self._problem = ""
            await self.report()
            await channel.send(Stored(copy_id))
            await channel.receive()  # Wait until the primary disconnects.
        except Disconnected:
            return
        except (EdgekubeError, OSError) as error:
            self._problem = str(error)
            await self.report(self._problem)
            await channel.fail(error)

    async def _store(self, channel: Channel) -> str:
        copy = await self._intake.receive(channel, self._private_dirs)
        if channel.peer_key != self.primary_key():
            raise CopyError("the sender of the copy is no longer the primary")
        await finish_in_thread(partial(self._intake.commit, copy))
        return copy.id

    def _private_dirs(self, names: Sequence[str]) -> list[Path]:
        """Return the private directories of other volumes that have the same primary."""
        siblings = [self._others[name] for name in names if name in self._others]
        if len(siblings) < len(names) or any(each.primary_key() != self.primary_key() for each in siblings):
            raise Disconnected("the standby does not accept all volumes of the pod from this node")
        return [each.private_dir for each in siblings]
