"""Keep the encrypted snapshot of the only server on two other nodes, which are called its holders.

The server sends a new snapshot through an MQTT stream shortly after lasting data has changed. It counts a
copy only while the holder keeps confirming the checksum of the file on its disk. `takeover` turns a holder
into the server.
"""

import asyncio
import hashlib
import ipaddress
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from edgekube.api.edge.backups import NODE_COPIES_PATH, NodeCopiesStatus
from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION, SNAPSHOT_HOLDER_LABEL
from edgekube.api.edge.budgets import is_metered
from edgekube.api.helpers.node_labels import ZONE
from edgekube.api.types import core_v1
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import Audience, Route, json_response
from edgekube.config import membership
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.config.settings.server import portable_settings, unportable_keys
from edgekube.lib.aio import race
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.rate_limit import TokenBucket
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import SERVER_SNAPSHOT, STDIN, STDOUT, StreamClosed, StreamGateway, StreamRequest
from edgekube.server.snapshots.archive import Origin, Snapshots, is_key_exported
from edgekube.server.snapshots.succession import Succession

HOLDER_COUNT = 2
MAX_RECORDED_HOLDERS = 8
"""The limit for current holders together with the offline nodes that still have an older snapshot."""
SETTLE_SECONDS = 10.0
"""The time between a change and its snapshot, which then also contains the pods of a new workload."""
RETRY_SECONDS = 30.0
CONFIRM_SECONDS = 600.0
"""The interval at which an idle holder reads its copy again."""
TRANSFER_TIMEOUT_SECONDS = 120.0
MAX_CPU_SHARE = 0.02
"""The share of time that a large and busy cluster may spend on finding changes."""
SUSTAINED_INTERVAL_SECONDS = 300.0
BURST = 20
BYTES_PER_INTERVAL = 350_000
"""A larger snapshot extends the interval, so that a holder writes at most 100 MB a day on average."""
REPORTED_INTERVAL_SECONDS = 3600.0
"""If the interval exceeds this, a change that must wait for the next snapshot is a problem."""


def plan_candidates(
    nodes: Collection[core_v1.Node], *, own_node: str, holders: Collection[str], failed: Collection[str]
) -> dict[str, str]:
    """Return the address of each node that may hold the snapshot, by name and with the best node first.

    Args:
        own_node: The node on the server's machine, or "".
        holders: The nodes that have a snapshot. They are preferred, so that the choice stays the same.
        failed: The nodes whose last transfer has failed.
    """
    zone = next((node.metadata.labels.get(ZONE) for node in nodes if node.metadata.name == own_node), None)
    suitable = {
        node.metadata.name: address
        for node in sorted(nodes, key=lambda node: (node.metadata.creation_timestamp, node.metadata.name))
        if node.metadata.name != own_node
        and SNAPSHOT_HOLDER_LABEL in node.metadata.labels
        and node.metadata.labels.get(ZONE) == zone
        and CONNECTION_ANNOTATION not in node.metadata.annotations
        and not is_metered(node.metadata.annotations)
        and (address := _address_of(node))
    }
    order = sorted(suitable, key=lambda name: (name in failed, name not in holders))
    return {name: suitable[name] for name in order}


def _address_of(node: core_v1.Node) -> str:
    for each in node.status.addresses:
        if each.type == "InternalIP":
            with suppress(ValueError):
                return str(ipaddress.ip_address(each.address))
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Snapshot:
    """A snapshot for the holders. `version` changes with the lasting data and with the backup key."""

    data: bytes
    checksum: str
    version: tuple[bytes, str]
    time: str
    size_warning: str
    """The reason for a long wait before the next snapshot, or "" if there is none."""
    is_current: bool = True


class NodeCopies:
    """Sends snapshots to the holders, and reports which of them have confirmed the newest one."""

    def __init__(
        self,
        options: ServerOptions,
        snapshots: Snapshots,
        *,
        succession: Succession,
        nodes: Iterable[core_v1.Node],
        gateway: StreamGateway,
        is_connected: Callable[[str], bool],
    ) -> None:
        self._options = options
        self._snapshots = snapshots
        self._succession = succession
        self._nodes = nodes
        self._gateway = gateway
        self._is_connected = is_connected
        self._own_node = ""
        self._candidates: Mapping[str, str] = {}
        self._newest: _Snapshot | None = None
        self._confirmed_at: dict[str, float] = {}
        """The monotonic time at which each holder last confirmed the newest snapshot."""
        self._failures: dict[str, str] = {}
        self._own_failure = ""
        self._budget = TokenBucket(1 / SUSTAINED_INTERVAL_SECONDS, BURST)
        self._retry_budget = TokenBucket(1 / SUSTAINED_INTERVAL_SECONDS, BURST)
        self._pause_seconds = SETTLE_SECONDS
        self.route = Route("GET", NODE_COPIES_PATH, handler=self._show, allow=Audience.ADMINISTRATORS)

    async def run(self) -> None:
        """Keep the copies up to date until canceled."""
        while True:
            await asyncio.sleep(self._pause_seconds)
            try:
                revision = await self._snapshots.revision()
                is_settled = await self.update()
                self._own_failure = ""
                await race(
                    self._snapshots.wait_for_write(revision),
                    asyncio.sleep(CONFIRM_SECONDS if is_settled else RETRY_SECONDS),
                )
            except (EdgekubeError, OSError) as error:
                self._own_failure = f"the server cannot prepare the snapshot: {error}"
                await asyncio.sleep(RETRY_SECONDS)

    async def update(self) -> bool:
        """Update the holders once. Return False if some work is left for later."""
        self._own_node = await asyncio.to_thread(
            membership.joined_name, AgentPaths(self._options.data_dir.parent / "agent")
        )
        nodes = tuple(self._nodes)
        names = {node.metadata.name for node in nodes} - {self._own_node}
        holders = {name: at for name, at in self._succession.record.holders.items() if name in names}
        self._failures = {name: text for name, text in self._failures.items() if name in names}
        self._candidates = candidates = plan_candidates(
            nodes, own_node=self._own_node, holders=holders, failed=self._failures
        )
        chosen = list(filter(self._is_connected, candidates))[:HOLDER_COUNT]
        former = [name for name in holders if name not in chosen][: MAX_RECORDED_HOLDERS - HOLDER_COUNT]
        # A node must be recorded before it can take over.
        await self._succession.save_holders(
            {name: candidates.get(name) or holders[name] for name in (*chosen, *former)}
        )
        is_settled = len(chosen) == min(len(candidates), HOLDER_COUNT)
        if chosen:
            self._newest = snapshot = await self._refreshed_snapshot()
            for name in chosen:
                await self._update_holder(name, snapshot)
            if not self._failures.keys().isdisjoint(chosen):
                return False
            is_settled = is_settled and snapshot.is_current
        for name in filter(self._is_connected, former):
            await self._release(name)
        return is_settled

    async def _refreshed_snapshot(self) -> _Snapshot:
        """Return a new snapshot if one is needed and the budget allows it, or else the previous one."""
        started = _now()
        version = (await self._snapshots.digest(), await asyncio.to_thread(self._snapshots.key))
        self._pause_seconds = min(
            max(SETTLE_SECONDS, (_now() - started) / MAX_CPU_SHARE), SUSTAINED_INTERVAL_SECONDS
        )
        newest = self._newest
        if newest and newest.version == version:
            return replace(newest, is_current=True)
        # A failed attempt has already been counted, and waiting for the budget would hide the failure.
        if newest and not self._own_failure and not self._budget.take(started):
            return replace(newest, is_current=False)
        origin = Origin(
            time=format_time(time.time()),
            node=self._own_node,
            settings=portable_settings(self._options),
            omitted_settings=unportable_keys(self._options),
            succession=self._succession.record,
        )
        data = await self._snapshots.take(origin)
        self._budget.charge(_extra_cost(data))
        size_warning = ""
        if (interval := (1 + _extra_cost(data)) * SUSTAINED_INTERVAL_SECONDS) > REPORTED_INTERVAL_SECONDS:
            size_warning = (
                f"The snapshot has {len(data) / 1e6:.0f} MB, so changes wait for up to "
                f"{interval / 3600:.1f} hours. {await self._snapshots.describe_size()}"
            )
        self._confirmed_at.clear()
        return _Snapshot(
            data=data,
            checksum=hashlib.sha256(data).hexdigest(),
            version=version,
            time=origin.time,
            size_warning=size_warning,
        )

    async def _update_holder(self, node: str, snapshot: _Snapshot) -> None:
        if node in self._confirmed_at and _now() - self._confirmed_at[node] < CONFIRM_SECONDS / 2:
            return
        if node in self._failures:
            if not self._retry_budget.take(_now()):
                return
            self._retry_budget.charge(_extra_cost(snapshot.data))
        try:
            await self._send(node, snapshot.data, checksum=snapshot.checksum)
        except (EdgekubeError, TimeoutError) as error:
            self._confirmed_at.pop(node, None)
            self._failures[node] = str(error)[:200] or "the transfer took too long"
        else:
            self._confirmed_at[node] = _now()
            self._failures.pop(node, None)

    async def _release(self, node: str) -> None:
        """Delete the copy of a former holder, so that the owner cannot recover from it by mistake."""
        self._confirmed_at.pop(node, None)
        with suppress(EdgekubeError, TimeoutError):
            await self._send(node, b"", checksum="")
            holders = self._succession.record.holders
            await self._succession.save_holders({name: at for name, at in holders.items() if name != node})

    async def _send(self, node: str, data: bytes, *, checksum: str) -> None:
        request = StreamRequest(kind=SERVER_SNAPSHOT, uid=checksum, limit_bytes=len(data))
        confirmation = (STDOUT, checksum.encode())
        stream = await self._gateway.open(node, request)
        try:
            async with time_limit(TRANSFER_TIMEOUT_SECONDS):
                if await stream.receive() == confirmation:
                    return
                await stream.send(STDIN, data)
                if await stream.receive() != confirmation:
                    raise StreamClosed("the node did not confirm the snapshot")
        finally:
            await stream.close()

    def holders(self) -> tuple[str, ...]:
        """Return the connected nodes that have recently confirmed the newest snapshot."""
        return tuple(
            name
            for name, confirmed_at in sorted(self._confirmed_at.items())
            if self._is_connected(name) and _now() - confirmed_at < 2 * CONFIRM_SECONDS
        )

    def find_problems(self) -> list[Problem]:
        """Return a problem if no suitable node holds the newest snapshot, or if its size delays the next."""
        if not self._candidates:
            return []
        newest = self._newest
        if self.holders() and not self._own_failure:
            if newest and newest.size_warning and not newest.is_current:
                return [Problem(reason="SnapshotNotCopied", message=newest.size_warning, variant="TooLarge")]
            return []
        names = list(self._candidates)[:HOLDER_COUNT]
        causes = [f"{name}: {self._failures[name]}" for name in names if name in self._failures]
        offline = () if any(map(self._is_connected, self._candidates)) else tuple(map(Subject.node, names))
        message = (
            self._own_failure or ". ".join(causes) or f"there is no confirmation from {' or '.join(names)}"
        )
        if causes and newest and newest.size_warning:
            message += f". {newest.size_warning}"
        return [Problem(reason="SnapshotNotCopied", message=message, caused_by=offline)]

    async def _show(self, _request: Request) -> Response:
        newest = self._newest
        return json_response(
            NodeCopiesStatus(
                holders=self.holders(),
                time=newest.time if newest else "",
                is_current=bool(newest and newest.is_current and not self._own_failure),
                is_key_exported=await asyncio.to_thread(is_key_exported, ServerPaths(self._options.data_dir)),
            )
        )


def _extra_cost(data: bytes) -> float:
    return max(len(data) / BYTES_PER_INTERVAL - 1, 0)


def _now() -> float:
    return asyncio.get_running_loop().time()
