"""Tests that padding limits the bytes in a model of etcd's log, and that ordinary writes need none."""

import asyncio
from itertools import accumulate

import pytest

from edgekube.apiserver.store.etcd.log_padding import LogPadding, plan_budget

BUDGET = 32 << 20
KEPT_ENTRIES = 6000


class Log:
    """An etcd client that records the size of each entry. Padding has the size 0."""

    def __init__(self):
        self.entries = []
        self.revision = 0

    async def call_once(self, *_arguments, **_options):
        self.entries.append(0)

    def server(self, budget=BUDGET):
        return LogPadding(self, b"/padding", budget_bytes=budget)

    async def write(self, server, size, *, has_conflict=False):
        await server.make_room(size, revision=self.revision)
        self.entries.append(size)
        self.revision += not has_conflict

    def peak_bytes(self):
        totals = [0] * KEPT_ENTRIES + list(accumulate(self.entries))
        return max(new - old for old, new in zip(totals, totals[KEPT_ENTRIES:], strict=False))


@pytest.mark.parametrize(
    ("size", "has_conflict"), [(3 << 20, False), (1 << 20, True), (100_000, False), (11_000, False)]
)
async def test_repeated_writes_through_three_servers_stay_within_the_budget_and_reserves(size, has_conflict):
    log = Log()
    servers = [log.server() for _ in range(3)]
    for number in range(3 * BUDGET // size):
        await log.write(servers[number % 3], size, has_conflict=has_conflict)
    assert BUDGET * 0.9 < log.peak_bytes() < BUDGET * 1.75


async def test_status_updates_of_a_large_fleet_need_no_padding():
    log = Log()
    server = log.server(plan_budget(2 << 30))
    for number in range(20_000):
        await log.write(server, 12_000 if number % 1000 else 1 << 20)
    assert 0 not in log.entries


async def test_occasional_large_writes_need_no_padding_while_another_server_makes_the_small_ones():
    log = Log()
    leader = log.server()
    other = log.server()
    for number in range(20_000):
        await (log.write(leader, 4000) if number % 2000 else log.write(other, 1 << 20))
    assert 0 not in log.entries


async def test_smaller_writes_overtake_a_write_that_waits_for_padding():
    log = Log()
    server = log.server()
    await log.write(server, BUDGET // 8)
    await asyncio.gather(*(log.write(server, size) for size in (3 << 20, 50_000, 2000)))
    assert log.entries[1] == 2000
    assert log.entries.index(50_000) < 50 < 500 < log.entries.index(3 << 20)
