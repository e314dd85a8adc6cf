"""The kubelet's page /logs/: files below /var/log, and what the journal says of services."""

import os
from datetime import UTC, datetime

import pytest

from edgekube.node.log.node_log_query import parse_query
from edgekube.node.log.node_logs import answer

JOURNAL = """#!/bin/sh
case "$1" in
--field) printf 'kubelet.service\\ncrond.service\\n' ;;
*) for word in "$@"; do printf '%s\\n' "$word"; done ;;
esac
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A /var/log with files and links, and a journal that repeats what it is asked."""
    log = tmp_path / "log"
    outside = tmp_path / "outside"
    (log / "pods").mkdir(parents=True)
    (log / "web").mkdir()
    outside.mkdir()
    for path, data in (
        (log / "boot.log", b"hello\n" * 20_000),
        (log / "wtmp", b"a\0b"),
        (log / "a b<c>.log", b"odd"),
        (log / "pods" / "x.log", b"x"),
        (log / "web" / "web.log", b"of web\n"),
        (outside / "secret", b"secret"),
    ):
        path.write_bytes(data)
    (log / "out").symlink_to(outside)
    (log / "latest.log").symlink_to("boot.log")
    os.mkfifo(log / "pipe")
    program = outside / "journalctl"
    program.write_text(JOURNAL)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{outside}:/usr/bin:/bin")
    return log


async def ask(root, url):
    found = await answer(url, root)
    body = b"".join([piece async for piece in found.body])
    assert found.headers.get("Content-Length", str(len(body))) == str(len(body))
    return found.code, found.headers, body.decode()


async def test_folders_are_listed_and_files_come_whole(root):
    code, headers, text = await ask(root, "/")
    assert (code, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert '<a href="boot.log">boot.log</a>\n' in text
    assert '<a href="a%20b%3Cc%3E.log">a b&lt;c&gt;.log</a>\n' in text
    assert '<a href="pods/">pods/</a>\n' in text
    assert (await ask(root, ""))[2] == text
    code, headers, text = await ask(root, "/latest.log")
    assert (code, headers["Content-Type"], text) == (200, "text/plain; charset=utf-8", "hello\n" * 20_000)
    assert (await ask(root, "/a%20b%3Cc%3E.log"))[2] == "odd"
    assert (await ask(root, "/wtmp"))[1]["Content-Type"] == "application/octet-stream"
    code, headers, _ = await ask(root, "/pods")
    assert (code, headers["Location"]) == (301, "pods/")


@pytest.mark.parametrize(
    "url",
    [
        "/no.log",
        "/out/secret",
        "/../outside/secret",
        "/%2e%2e/outside/secret",
        "/%00",
        "//etc/passwd",
        "/out",
        "/pipe",
    ],
)
async def test_nothing_else_of_the_node_can_be_read(root, url):
    assert (await ask(root, url))[::2] == (404, "404 page not found\n")


async def test_services_are_looked_for_in_the_journal_and_then_in_files(root):
    query = "?query=kubelet&sinceTime=2026-01-01T01:00:00%2B01:00&tailLines=5&pattern=err&boot=-1"
    assert (await ask(root, f"/{query}"))[2].splitlines() == [
        "--utc",
        "--no-pager",
        "--output=short-precise",
        "--since=2026-01-01 00:00:00 UTC",
        "--pager-end",
        "--lines=5",
        "--unit=kubelet",
        "--grep=err",
        "--case-sensitive=false",
        "--boot",
        "-1",
    ]
    assert (await ask(root, "/?query=web"))[2] == "of web\n"
    assert (await ask(root, "/?query=nothing"))[2] == "\nlog not found for nothing\n"
    assert "try without specifying options" in (await ask(root, "/?query=web&tailLines=1"))[2]
    assert (await ask(root, "/?query=/boot.log"))[2].startswith("hello")
    assert (await ask(root, "/?query=/../outside/secret"))[0] == 404


@pytest.mark.parametrize(
    ("query", "code", "why"),
    [
        ("query=", 400, "query cannot be empty"),
        ("query=a&sinceTime=yesterday", 400, "invalid time format"),
        ("query=a&tailLines=x", 400, "invalid syntax"),
        ("tailLines=1", 406, "cannot be empty with options"),
        ("query=a;rm", 406, "unsupported characters"),
        ("query=--file%3Dx", 406, "unsupported characters"),
        ("query=a&query=/b", 406, "cannot specify a file and service"),
        ("query=/a&query=/b", 406, "more than one file"),
        ("query=/a&boot=0", 406, "cannot specify file with options"),
        ("query=a&boot=1", 406, "must be less than 1"),
        ("query=a&tailLines=-1", 406, "must be between 0 and 100000"),
        ("&".join(["query=a"] * 5), 406, "Too many"),
        (
            "query=a&sinceTime=2026-01-02T00:00:00Z&untilTime=2026-01-01T00:00:00Z",
            406,
            "must be after `sinceTime`",
        ),
    ],
)
async def test_what_is_wrong_with_a_query_is_said(root, query, code, why):
    found, _, text = await ask(root, f"/?{query}")
    assert found == code
    assert why in text


async def test_a_query_has_no_path(root):
    assert (await ask(root, "/boot.log?query=a"))[0] == 406


def test_no_query_is_none():
    assert parse_query("") is parse_query("timeout=3s") is None
    asked = parse_query("query=a&untilTime=2026-01-01T00:00:00Z")
    assert asked.until == datetime(2026, 1, 1, tzinfo=UTC)
