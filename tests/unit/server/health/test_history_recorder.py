"""Tests that the history of the nodes survives restarts and power cuts of the server, in virtual time."""

import asyncio
import json
import random
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from edgekube.api.kinds.edgekube_v1 import Board, BoardUsage
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem
from edgekube.server.health import history_file
from edgekube.server.health.history import UsageHistory
from edgekube.server.health.history_file import HistoryFile, HistoryRecord
from edgekube.server.health.history_recorder import HistoryRecorder, record_on_follower
from edgekube.server.health.interruptions import InterruptionLog

pytestmark = pytest.mark.looptime
HOUR = 3600


def board(problem="", *, name="pi", status="Ready", boot="first", celsius=50):
    return Board(
        metadata=ObjectMeta(name=name, uid=f"uid-{name}"),
        status=status,
        since="",
        health="Healthy",
        boot_id=boot,
        usage=BoardUsage(
            time="", cpu_percent=1, memory_percent=1, disk_percent=1, temperature_celsius=celsius
        ),
        problems=(Problem(reason=problem, message=""),) if problem else (),
    )


class Server:
    """The history components of a server that can be started several times on one file."""

    def __init__(self, path):
        self.path = path
        self.clock_error = 0

    def clock(self):
        return 1_800_000_000 + asyncio.get_running_loop().time() + self.clock_error

    @asynccontextmanager
    async def running(self, *boards, ends_with_power_cut=False):
        self.boards = ObjectCache()
        self.usage = UsageHistory(self.boards, clock=self.clock)
        self.log = InterruptionLog(self.boards, clock=self.clock)
        file = HistoryFile(self.path)
        recorder = HistoryRecorder(
            file, self.usage, boards=self.boards, interruptions=self.log.interruptions, clock=self.clock
        )
        saved = file.load()
        self.usage.restore(saved.usage)
        self.log.restore(saved, was_server_down=True)
        self.boards.replace(boards)
        tasks = [asyncio.create_task(each.run()) for each in (self.usage, self.log, recorder)]
        try:
            await asyncio.sleep(10)
            yield
        finally:
            content = self.path.read_bytes()
            await cancel_and_wait(*tasks)
            if ends_with_power_cut:
                self.path.write_bytes(content)

    def temperatures(self):
        return json.loads(self.usage.encode("pi"))["series"]["temperatureCelsius"]

    def interruptions(self):
        """Return the node, the type and the length in minutes of each interruption."""
        return [
            (each.node, each.type, each.end and round((parse_time(each.end) - parse_time(each.start)) / 60))
            for each in self.log.interruptions
        ]


@pytest.fixture
def server(tmp_path, monkeypatch):
    async def in_this_thread(function, *args):
        return function(*args)

    # Virtual time would pass while a thread works.
    monkeypatch.setattr(asyncio, "to_thread", in_this_thread)
    monkeypatch.setattr(history_file.os, "fdatasync", lambda _descriptor: None)
    return Server(tmp_path / "history")


@pytest.mark.parametrize("clock_error", [0, -HOUR], ids=["real-time clock", "clock is set later"])
async def test_power_cut_of_the_whole_site_leaves_a_gap_and_is_recorded_for_each_machine(server, clock_error):
    async with server.running(board(), board(name="battery"), ends_with_power_cut=True):
        await asyncio.sleep(HOUR)
    await asyncio.sleep(HOUR)
    server.clock_error = clock_error
    async with server.running(board(boot="second", celsius=30), board(name="battery")):
        server.clock_error = 0
        await asyncio.sleep(300)
        assert server.temperatures() == [50] * 12 + [None] * 12 + [30, 30]
        assert server.interruptions() == [("", "ServerDown", 60), ("pi", "PowerLoss", 60)]


async def test_power_cut_loses_at_most_15_minutes_of_metrics_and_no_interruption(server):
    async with server.running(board(), ends_with_power_cut=True):
        await asyncio.sleep(29 * 60)
    async with server.running(board(), ends_with_power_cut=True):
        assert server.temperatures() == [50, 50, 50, None, None, None, 50]
        server.boards.set(board("UnderVoltage"))
        await asyncio.sleep(6)
    async with server.running(board()):
        assert ("pi", "UnderVoltage", 0) in server.interruptions()


@pytest.mark.parametrize(("first_status", "outcome"), [("Offline", "PowerLoss"), ("Stopped", "Reboot")])
async def test_outage_that_spans_a_restart_of_the_server_is_recorded_once(server, first_status, outcome):
    async with server.running(board(), board("Throttled", name="removed")):
        server.boards.set(board(first_status, status=first_status))
        await asyncio.sleep(600)
    async with server.running(board("Offline", status="Offline")):
        await asyncio.sleep(600)
        server.boards.set(board(boot="second"))
        assert server.interruptions() == [("pi", outcome, 20), ("", "ServerDown", 0)]
        assert [each.summary for each in server.log.interruptions][1] == "Server stopped"


async def test_reboot_does_not_change_the_cause_of_an_earlier_outage(server):
    async with server.running(board()):
        server.boards.set(board("Offline", status="Offline"))
        server.boards.set(board())
        await asyncio.sleep(HOUR)
        server.boards.set(board(boot="second"))
        assert server.interruptions() == [("pi", "ConnectionLoss", 0), ("pi", "PowerLoss", 0)]


@pytest.mark.parametrize(("is_flapping", "most_writes"), [(False, 25), (True, 60)])
async def test_writes_stay_within_their_budget(server, monkeypatch, is_flapping, most_writes):
    writes = []
    append = HistoryFile.append
    monkeypatch.setattr(HistoryFile, "append", lambda *args: writes.append(append(*args)))
    async with server.running(board()):
        for minute in range(6 * 60):
            server.boards.set(board("Throttled" if is_flapping and minute % 2 else ""))
            await asyncio.sleep(60)
        assert 24 <= len(writes) <= most_writes


async def test_file_stays_small_and_keeps_one_day(server, monkeypatch):
    monkeypatch.setattr(history_file, "MIN_GROWTH_BYTES", 1000)
    async with server.running(board()):
        await asyncio.sleep(30 * HOUR)
    assert server.path.stat().st_size < 2500
    async with server.running(board(celsius=30)):
        assert server.temperatures() == [50] * 288 + [30]


async def test_damage_loses_only_the_damaged_records_and_is_reported_once(server, caplog):
    async with server.running(board()):
        await asyncio.sleep(HOUR)
    intact = server.path.read_bytes()
    rng = random.Random(1)
    for position in rng.sample(range(len(intact)), 10):
        flipped = bytes([intact[position] ^ 1 << rng.randrange(8)])
        server.path.write_bytes(intact[:position] + flipped + intact[position + 1 : -3])
        caplog.clear()
        for _ in range(2):
            async with server.running(board()):
                assert set(server.temperatures()) <= {50, None} and server.temperatures().count(50) > 6
        assert {"damaged records" in each for each in caplog.messages} == {True}
        assert caplog.records[-1].funcName == "_read" and len(caplog.records) <= 2


async def test_records_are_written_when_the_disk_works_again(server, monkeypatch, caplog):
    def fail(_self, _records):
        raise OSError(28, "No space left on device")

    async with server.running(board()):
        with monkeypatch.context() as patch:
            patch.setattr(HistoryFile, "append", fail)
            await asyncio.sleep(HOUR)
    assert len(caplog.messages) == 1
    async with server.running(board()):
        assert server.temperatures() == [50] * 13


async def test_follower_saves_what_the_leader_publishes(fleet, server, api_client):
    file = HistoryFile(server.path)
    await fleet.add("pi", Throttled="hot")
    fleet.measure("pi")
    follower = asyncio.create_task(record_on_follower(file, api_client))
    await asyncio.sleep(310)
    await cancel_and_wait(follower)
    saved = file.load()
    assert [each.type for each in saved.interruptions] == ["Throttled"] and len(saved.usage.rows) == 1

    boards = ObjectCache()
    log = InterruptionLog(boards)
    log.restore(saved, was_server_down=not file.was_written)
    boards.replace(replace(each, problems=()) for each in fleet.boards)
    assert [(each.type, bool(each.end)) for each in log.interruptions] == [("Throttled", True)]


def test_restart_appends_to_a_large_file_instead_of_rewriting_it(tmp_path, monkeypatch):
    monkeypatch.setattr(history_file, "MIN_GROWTH_BYTES", 100)
    path = tmp_path / "history"
    HistoryFile(path).append([HistoryRecord(time=1, boot_ids={str(each): "boot" for each in range(500)})])
    before = path.read_bytes()
    restarted = HistoryFile(path)
    restarted.load()
    restarted.append([HistoryRecord(time=2)])
    assert path.read_bytes().startswith(before) and restarted.load().time == 2


def test_missing_file_is_an_empty_history(tmp_path):
    assert HistoryFile(tmp_path / "history").load() == HistoryRecord()
