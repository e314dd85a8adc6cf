"""Compacts and defragments etcd, and clears etcd's NOSPACE alarm.

See "Maintenance" in etcd's operations guide.

Every edgekube server runs this maintenance. While the alarm is active, etcd grants no leases, so the servers
may be unable to elect a leader to do it.
"""

import asyncio
import logging
import random
from contextlib import closing, suppress

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import members, messages
from edgekube.apiserver.store.etcd.client import EtcdClient, EtcdRefused
from edgekube.apiserver.store.etcd.store import EtcdStore
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 10.0
COMPACTION_SECONDS = 300.0
"""The time for which old revisions are kept, like kube-apiserver's --etcd-compaction-interval.

They are discarded sooner if the changes since then exceed the store's `budget_bytes`.
"""
WASTE_BYTES = 64 << 20
"""A member is defragmented when its file has more than this much free space and is more than half empty."""
DEFRAGMENT_SECONDS = 120.0


class Maintenance:
    """Compacts and defragments etcd, so that its databases stay small.

    It causes no writes while the cluster is idle.
    """

    def __init__(self, store: EtcdStore) -> None:
        self._store = store
        self._client = store.client
        self._compacted = self._previous = 0
        self._next_compaction_at = 0.0
        self._next_compaction_bytes = store.budget_bytes
        self._next_defragmentation_at = 0.0

    async def run(self) -> None:
        """Periodically compact and defragment etcd as necessary, until the task is canceled."""
        while True:
            # Defragmentation blocks a member, so the members must not all be defragmented at the same time.
            interval = CHECK_INTERVAL_SECONDS * random.uniform(0.5, 1.5)  # noqa: S311 - jitter
            with suppress(TimeoutError):
                async with time_limit(interval):
                    await self._store.wait_for_changed_bytes(self._next_compaction_bytes)
            try:
                await self.reconcile(asyncio.get_running_loop().time())
            except StoreUnavailable as error:
                log.warning("etcd maintenance failed: %s", error)

    async def reconcile(self, now: float) -> None:
        """Compact or defragment etcd if necessary. `now` is a monotonic time in seconds.

        Raises:
            StoreUnavailable: etcd could not be reached.
        """
        is_due = now >= self._next_compaction_at or self._store.changed_bytes >= self._next_compaction_bytes
        if is_due:
            # After a failure, the next check tries again. It must not start immediately.
            self._next_compaction_at = now
            self._next_compaction_bytes = self._store.changed_bytes + self._store.budget_bytes
        status = await members.status(self._client)
        if "NOSPACE" in status.error:
            log.warning("etcd is out of space and refuses writes: compacting and defragmenting it")
            await self._compact(status.revision)
            await self._defragment(waste_bytes=0, waste_share=0.1)
            await self._clear_space_alarm()
        elif is_due:
            await self._compact(self._previous)
            self._previous = status.revision
            self._next_compaction_at = now + COMPACTION_SECONDS
            if now >= self._next_defragmentation_at:
                self._next_defragmentation_at = now + COMPACTION_SECONDS
                await self._defragment(waste_bytes=WASTE_BYTES, waste_share=0.5)

    async def _compact(self, revision: int) -> None:
        if revision > self._compacted:
            with suppress(EtcdRefused):  # Another server has already compacted.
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

    async def _clear_space_alarm(self) -> None:
        active = await self._client.call(
            "Maintenance/Alarm", messages.AlarmRequest(), reply=messages.AlarmResponse
        )
        for alarm in active.alarms:
            if alarm.alarm == messages.ALARM_NOSPACE:
                request = messages.AlarmRequest(messages.ALARM_DEACTIVATE, alarm.member_id, alarm.alarm)
                await self._client.call("Maintenance/Alarm", request, reply=Message)
