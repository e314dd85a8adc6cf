"""
Compaction, defragmentation and the space alarm (etcd's operations guide, "Maintenance").

Every server does this, not only the leader: under the alarm etcd grants no lease, so there may be none.
"""

import asyncio
import logging
import random
from contextlib import closing, suppress

from edgekube.lib.formats.protobuf import Message
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd import members, messages
from edgekube.store.etcd.client import EtcdClient, EtcdRefused

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
COMPACTION_SECONDS = 300.0
"""How long old revisions are kept at least (kube-apiserver's --etcd-compaction-interval)."""
WASTE_BYTES = 64 << 20
"""Free space in a member's file from which on it is written anew, if that is most of it."""
DEFRAGMENT_SECONDS = 120.0


class Maintenance:
    """Keeps the members that a client knows small; an idle cluster is not written to."""

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._compacted = self._previous = 0
        self._due = 0.0

    async def run(self) -> None:
        """Check regularly until cancelled."""
        while True:
            # Members must not all be defragmented, and so stand still, at the same moment.
            await asyncio.sleep(CHECK_SECONDS * random.uniform(0.5, 1.5))  # noqa: S311 - spreading
            try:
                await self.reconcile(asyncio.get_running_loop().time())
            except StoreUnavailable as error:
                log.debug("maintenance of etcd: %s", error)

    async def reconcile(self, now: float) -> None:
        """Do what is due at `now` (monotonic seconds); raises StoreUnavailable."""
        status = await members.status(self._client)
        if "NOSPACE" in status.error:
            log.warning("etcd is out of space and refuses writes: compacting and defragmenting it")
            await self._compact(status.revision)
            await self._defragment(waste_bytes=0, waste_share=0.1)
            await self._disarm()
        elif now >= self._due:
            await self._compact(self._previous)
            self._previous = status.revision
            self._due = now + COMPACTION_SECONDS
            await self._defragment(waste_bytes=WASTE_BYTES, waste_share=0.5)

    async def _compact(self, revision: int) -> None:
        if revision > self._compacted:
            with suppress(EtcdRefused):  # Another server was first.
                request = messages.CompactionRequest(revision, physical=True)
                await self._client.call_once("KV/Compact", request, reply=Message)
            self._compacted = revision

    async def _defragment(self, *, waste_bytes: int, waste_share: float) -> None:
        for endpoint in self._client.endpoints:
            with closing(EtcdClient([endpoint], self._client.tls)) as member, suppress(StoreUnavailable):
                status = await members.status(member)
                if status.size_bytes - status.used_bytes > max(waste_bytes, status.size_bytes * waste_share):
                    with closing(EtcdClient([endpoint], member.tls, timeout=DEFRAGMENT_SECONDS)) as slow:
                        await slow.call_once("Maintenance/Defragment", Message(), reply=Message)

    async def _disarm(self) -> None:
        active = await self._client.call(
            "Maintenance/Alarm", messages.AlarmRequest(), reply=messages.AlarmResponse
        )
        for alarm in active.alarms:
            if alarm.alarm == messages.ALARM_NOSPACE:
                request = messages.AlarmRequest(messages.ALARM_DEACTIVATE, alarm.member_id, alarm.alarm)
                await self._client.call("Maintenance/Alarm", request, reply=Message)
