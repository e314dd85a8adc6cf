"""Test how the agent follows the file to which Podman appends its events."""

import asyncio
import ctypes
import errno
import json

import pytest

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.podman.private_files.event_log import EventLog
from edgekube.lib.libc import libc


def line(container: str, **fields: object) -> str:
    return json.dumps({"ID": container, "Status": "died", "Type": "container", **fields}) + "\n"


@pytest.fixture
def log_file(tmp_path):
    (tmp_path / "podman.sock").touch()
    file = tmp_path / "tmp/events/events.log"
    file.parent.mkdir(parents=True)
    file.write_text(line("oldest") + line("old"))
    return file


@pytest.fixture
async def after(tmp_path, log_file):
    """Yield a function that makes a change while the follower waits, and returns the next event."""
    events = EventLog(tmp_path / "podman.sock").follow()

    async def next_event(change, *arguments):
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        change(*arguments)
        return await waiting

    yield next_event
    await events.aclose()


def append(file, text):
    with file.open("a") as output:
        output.write(text)


def replace_with(file, text):
    file.with_name("new").write_text(text)
    file.with_name("new").replace(file)


async def test_only_new_container_events_are_yielded(log_file, after):
    noise = line("image", Type="image")
    event = await after(append, log_file, noise + line("new", ContainerExitCode=3, Attributes={"a": "b"}))
    assert (event.id, event.action, event.exit_code, event.labels) == ("new", "died", 3, {"a": "b"})


async def test_partly_written_event_is_yielded_when_it_is_complete(log_file, after):
    assert (await after(append, log_file, line("first") + line("second")[:9])).id == "first"
    assert (await after(append, log_file, line("second")[9:])).id == "second"


@pytest.mark.parametrize("marker", ["", line("", Type="system", Status="log-rotation")], ids=["4", "5"])
async def test_rotation_neither_repeats_nor_skips_events(log_file, after, marker):
    assert (await after(replace_with, log_file, marker + line("old") + marker + line("first"))).id == "first"
    assert (await after(append, log_file, line("second"))).id == "second"


async def test_rotation_that_may_have_dropped_unread_events_is_reported(log_file, after):
    assert (await after(replace_with, log_file, line("first"))).action == "lost"
    assert (await after(append, log_file, line("second"))).id == "first"
    assert (await after(append, log_file, "")).id == "second"


@pytest.mark.parametrize("start", [b'{"ID": "cut', b'{"ID": "\xc3'], ids=["text", "character"])
async def test_event_that_follows_an_incomplete_line_is_reported_as_lost(log_file, after, start):
    damaged = log_file.read_bytes() + start + line("first").encode()
    assert (await after(log_file.write_bytes, damaged)).action == "lost"
    assert (await after(append, log_file, line("second"))).id == "second"


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("call", "code"), [("inotify_init1", errno.EMFILE), ("inotify_add_watch", errno.ENOSPC)]
)
async def test_events_are_followed_after_pods_have_exhausted_the_inotify_limits(
    log_file, after, monkeypatch, call, code
):
    refused = []

    def refuse(*arguments):
        refused.append(arguments)
        ctypes.set_errno(code)
        return -1

    monkeypatch.setattr(libc(), call, refuse)
    async with asyncio.timeout(1):
        for name in ("first", "second"):
            assert (await after(append, log_file, line(name))).id == name
    assert refused


async def test_following_ends_when_the_service_fails(tmp_path, after):
    with pytest.raises(RuntimeUnavailable):
        await after((tmp_path / "podman.sock").unlink)


def test_version_changes_with_each_event_and_is_unknown_after_a_failure(tmp_path, log_file):
    log = EventLog(tmp_path / "podman.sock")
    before = log.version()
    assert log.version() == before != ()
    append(log_file, line("new"))
    assert log.version() not in {before, ()}
    (tmp_path / "podman.sock").unlink()
    assert log.version() == ()


@pytest.mark.parametrize("change", [{"Status": "exited"}, {"Type": "Container"}, {"ID": ""}, {"Status": 3}])
async def test_event_in_an_unknown_format_is_reported_as_lost(log_file, after, change):
    assert (await after(append, log_file, line("first", **change) + line("second"))).action == "lost"
    assert (await after(append, log_file, "")).id == "second"
