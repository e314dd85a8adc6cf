"""Test log rotation and the reading of container logs across rotated files and partial lines."""

import asyncio
import shutil
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.log import reader
from edgekube.agent.kubelet.log.container_log import read_log, tail_text
from edgekube.agent.kubelet.log.files import Rotation, generations
from edgekube.agent.kubelet.log.reader import LogOptions, parse_line
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase, ContainerRuntimeError
from edgekube.host.runtime.cri_log import CriLogWriter
from edgekube.lib.clock import parse_time

T = "2024-01-01T00:00:0{}.000000000Z"


def record(second, text, *, stream="stdout", tag="F"):
    return f"{T.format(second)} {stream} {tag} {text}\n".encode()


async def read(path, ended=lambda: True, **options):
    return b"".join([data async for _, data in read_log(path, LogOptions(**options), ended)])


@pytest.fixture(params=[40, 64 << 10])
def log(tmp_path, request, monkeypatch):
    monkeypatch.setattr(reader, "BLOCK_BYTES", request.param)
    path = tmp_path / "0.log"
    path.with_name("0.log.20240101-000000.000000").write_bytes(record(1, "one") + record(2, "tw", tag="P"))
    path.with_name("0.log.20240101-000001.000000").write_bytes(
        record(3, "o") + record(4, "three", stream="stderr")
    )
    path.write_bytes(record(5, "four") + b"half a rec")
    return path


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({}, b"one\ntwo\nthree\nfour\n"),
        ({"tail_lines": 2}, b"three\nfour\n"),
        ({"tail_lines": 3}, b"two\nthree\nfour\n"),
        ({"tail_lines": 0}, b""),
        ({"tail_lines": 99}, b"one\ntwo\nthree\nfour\n"),
        ({"limit_bytes": 6}, b"one\ntw"),
        ({"since": parse_time("2024-01-01T00:00:04Z")}, b"three\nfour\n"),
        ({"timestamps": True, "tail_lines": 3, "limit_bytes": 35}, b"2024-01-01T00:00:02.000000000Z two\n"),
    ],
)
async def test_container_log_options_apply_across_rotated_log_files(log, options, wanted):
    assert await read(log, **options) == wanted


async def test_read_log_reports_stream_of_each_line(log):
    assert [
        channel
        for channel, _ in [item async for item in read_log(log, LogOptions(tail_lines=2), lambda: True)]
    ] == [2, 1]


async def test_missing_log_file_reads_as_empty(tmp_path):
    assert await read(tmp_path / "none" / "0.log") == b""
    assert tail_text(tmp_path / "none" / "0.log", lines=3, limit=10) == ""


@pytest.mark.looptime
async def test_following_log_loses_no_lines_during_rotation(tmp_path):
    path = tmp_path / "0.log"
    writer = CriLogWriter(path)
    finished = False
    received = bytearray()

    async def follow():
        async for _, data in read_log(path, LogOptions(follow=True), lambda: finished):
            received.extend(data)

    task = asyncio.ensure_future(follow())
    for number in range(6):
        writer.write(1, b"line %d\n" % number, 0.0)
        if number == 3:
            path.rename(path.with_name("0.log.20240101-000000.000000"))
            writer.write(1, b"late\n", 0.0)
            writer.reopen()
        await asyncio.sleep(0.5)
    finished = True
    writer.write(1, b"last", 0.0)
    writer.close()
    await asyncio.wait_for(task, 5)
    assert received == b"line 0\nline 1\nline 2\nline 3\nlate\nline 4\nline 5\nlast"


@given(st.lists(st.binary(max_size=30).filter(lambda b: b"\n" not in b), max_size=20), st.integers(0, 25))
def test_log_tail_equals_last_lines_of_full_log(tmp_path_factory, lines, count):
    path = tmp_path_factory.mktemp("log") / "0.log"
    writer = CriLogWriter(path)
    writer.write(1, b"".join(line + b"\n" for line in lines), 0.0)
    writer.close()
    expected = (
        b"".join(line + b"\n" for line in lines[len(lines) - count if count < len(lines) else 0 :])
        if count
        else b""
    )
    for size in (50, 64 << 10):
        with mock.patch.object(reader, "BLOCK_BYTES", size):
            assert asyncio.run(read(path, tail_lines=count)) == expected


@pytest.fixture
def endless(tmp_path):
    """Return a sparse 1 TiB log file that ends with 2,000 recent lines."""
    path = tmp_path / "0.log"
    with path.open("wb") as file:
        file.seek(1 << 40)
        file.write(b"\n")
        file.writelines(record(number // 250, f"line {number}") for number in range(2000))
    return path


@pytest.mark.attack("user", "blocks a component that all users share")
@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ({"tail_lines": 1}, 1),
        ({"tail_lines": 1500}, 1500),
        ({"since": parse_time("2024-01-01T00:00:07Z")}, 250),
        ({"since": parse_time("2024-01-01T00:00:07Z"), "tail_lines": 1999, "limit_bytes": 18}, 2),
    ],
)
async def test_reading_end_of_huge_log_does_not_scan_whole_file(endless, options, lines):
    assert len((await read(endless, **options)).splitlines()) == lines


def test_tail_text_returns_end_of_log_within_line_and_byte_limits(endless):
    assert tail_text(endless, lines=2, limit=99) == "line 1998\nline 1999\n"
    assert tail_text(endless, lines=80, limit=5) == "1999\n"


async def test_tail_of_huge_unterminated_log_line_is_limited_to_one_megabyte(tmp_path):
    path = tmp_path / "0.log"
    path.write_bytes(record(1, "x" * 8000, tag="P") * 400)
    shown = len(await read(path, tail_lines=1))
    assert 1_000_000 <= shown <= 1_100_000


async def test_read_log_without_follow_ignores_lines_appended_during_read(tmp_path):
    """Otherwise, the read would never end if the pod writes faster than the client reads."""
    path = tmp_path / "0.log"
    path.write_bytes(record(1, "x" * 50) * 3000)
    size = 0
    async for _, data in read_log(path, LogOptions(), lambda: False):
        size += len(data)
        with path.open("ab") as file:
            file.write(record(2, "y" * 50) * 3000)
    assert size == 51 * 3000


@pytest.mark.parametrize("raw", [b"", b"x\n", b"x stdout\n"])
def test_container_log_parser_returns_none_for_a_malformed_line(raw):
    assert parse_line(raw) is None


class FakeSessions:
    """A fake session API whose `reopen_log` reopens the log writer, or fails if `fail` is set."""

    def __init__(self, writer, *, fail=False):
        self.writer = writer
        self.fail = fail

    async def reopen_log(self, container):
        if self.fail:
            raise ContainerRuntimeError("no")
        self.writer.reopen()


def info(path):
    return ContainerInfo(
        id="x",
        name="x",
        image="",
        image_id="",
        phase=ContainerPhase.RUNNING,
        labels={container_labels.LOG_PATH: str(path)},
    )


async def test_log_rotation_keeps_at_most_max_files(tmp_path):
    path = tmp_path / "0.log"
    writer = CriLogWriter(path)
    rotation = Rotation(FakeSessions(writer), max_bytes=100, max_files=3)
    for number in range(6):
        writer.write(1, b"%d" % number * 90 + b"\n", 0.0)
        await rotation.sweep([info(path)], 1_700_000_000.0 + number)
    assert len(generations(path)) == 3
    assert (await read(path)).split() == [b"4" * 90, b"5" * 90]
    writer.close()


async def test_failed_log_rotation_keeps_original_file(tmp_path):
    path = tmp_path / "0.log"
    writer = CriLogWriter(path)
    writer.write(1, b"x" * 200 + b"\n", 0.0)
    await Rotation(FakeSessions(writer, fail=True), max_bytes=100, max_files=3).sweep([info(path)], 1.0)
    assert generations(path) == [path]
    writer.close()


async def test_deleted_log_of_a_running_container_is_created_again(tmp_path):
    path = tmp_path / "main/0.log"
    path.parent.mkdir()
    writer = CriLogWriter(path)
    writer.write(1, b"lost\n", 0.0)
    shutil.rmtree(path.parent)
    await Rotation(FakeSessions(writer), max_bytes=100, max_files=3).sweep([info(path)], 1.0)
    writer.write(1, b"kept\n", 0.0)
    assert await read(path) == b"kept\n"
    writer.close()


def test_followed_log_continues_after_another_program_truncates_it(tmp_path):
    path = tmp_path / "0.log"
    path.write_bytes(record(1, "a long first line"))
    follower = reader.LogReader(path, LogOptions(follow=True))
    list(follower.seek())
    assert follower.read() == [(1, b"a long first line\n")]
    path.write_bytes(record(2, "next"))
    assert follower.read() == [(1, b"next\n")]
    follower.close()
