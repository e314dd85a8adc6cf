"""Tests that a leader stops before etcd can elect another one."""

import asyncio
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd import election
from edgekube.apiserver.store.memory import MemoryStore
from tests.support.tasks import running


class Etcd(MemoryStore):
    """A store and its client. The lease is granted once, and each renewal takes `delay_seconds`."""

    def __init__(self):
        super().__init__()
        self.client = self
        self.fenced = MagicMock()
        self.leases = {}
        self.ttl = 60
        self.delay_seconds = 0

    async def put(self, key, value, *, expected, lease=0):
        self.leases[key] = lease
        return await super().put(key, value, expected=expected)

    async def call(self, _method, _request, *, reply):
        if self.leases:
            raise StoreUnavailable("unreachable")
        return SimpleNamespace(id=9)

    async def call_once(self, _method, _request, *, reply):
        await asyncio.sleep(self.delay_seconds)
        return SimpleNamespace(ttl=self.ttl)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("fault", "seconds"),
    [("unreachable", 4.1), ("late responses", 8.1), ("lease expired", 1.1), ("key deleted", 0.1)],
)
async def test_term_ends_in_time(monkeypatch, fault, seconds):
    monkeypatch.setattr(election, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    etcd = Etcd()
    server = election.Election(etcd, election.ServerIdentity("a", "192.0.2.1"))
    terms = []

    async def lead(term):
        terms.append(term)
        try:
            await asyncio.Event().wait()
        finally:
            terms.clear()

    async with running(server.observe()), running(server.campaign(lead)):
        await asyncio.sleep(5.2)
        (term,) = terms
        assert term.is_valid()
        assert etcd.leases[election.LEADER_KEY] == 9
        etcd.fenced.assert_called_once_with(term.token)
        if fault == "key deleted":
            await etcd.delete(election.LEADER_KEY, expected=term.token.revision)
        elif fault == "lease expired":
            etcd.ttl = 0
        elif fault == "late responses":
            # The lease counts from the request, so the late responses must not extend it.
            etcd.delay_seconds = 3
            asyncio.get_running_loop().call_later(4, setattr, etcd, "delay_seconds", 100)
        else:
            etcd.delay_seconds = 100
        await asyncio.sleep(seconds)
        assert not term.is_valid()
        assert not terms
