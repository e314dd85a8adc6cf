"""Test the kubelet's /logs/ endpoint, which serves files in /var/log and the systemd journal."""

import os
from datetime import UTC, datetime

import pytest

from edgekube.agent.kubelet.log.node_log_query import parse_query
from edgekube.agent.kubelet.log.node_logs import answer

FAKE_JOURNALCTL = """#!/bin/sh
case "$1" in
--field) printf 'kubelet.service\\ncrond.service\\n' ;;
*) for word in "$@"; do printf '%s\\n' "$word"; done ;;
esac
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    """Return a fake /var/log, and install a fake journalctl that prints its arguments."""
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
    program.write_text(FAKE_JOURNALCTL)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{outside}:/usr/bin:/bin")
    return log


async def get(root, url):
    found = await answer(url, root)
    body = b"".join([piece async for piece in found.body])
    assert found.headers.get("Content-Length", str(len(body))) == str(len(body))
    return found.code, found.headers, body.decode()


async def test_node_logs_list_directories_and_serve_whole_files(root):
    code, headers, text = await get(root, "/")
    assert (code, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert '<a href="boot.log">boot.log</a>\n' in text
    assert '<a href="a%20b%3Cc%3E.log">a b&lt;c&gt;.log</a>\n' in text
    assert '<a href="pods/">pods/</a>\n' in text
    assert (await get(root, ""))[2] == text
    code, headers, text = await get(root, "/latest.log")
    assert (code, headers["Content-Type"], text) == (200, "text/plain; charset=utf-8", "hello\n" * 20_000)
    assert (await get(root, "/a%20b%3Cc%3E.log"))[2] == "odd"
    assert (await get(root, "/wtmp"))[1]["Content-Type"] == "application/octet-stream"
    code, headers, _ = await get(root, "/pods")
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
async def test_node_logs_return_404_except_for_regular_files_in_log_directory(root, url):
    assert (await get(root, url))[::2] == (404, "404 page not found\n")


async def test_node_log_query_searches_journal_and_then_files(root):
    query = "?query=kubelet&sinceTime=2026-01-01T01:00:00%2B01:00&tailLines=5&pattern=err&boot=-1"
    assert (await get(root, f"/{query}"))[2].splitlines() == [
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
    assert (await get(root, "/?query=web"))[2] == "of web\n"
    assert (await get(root, "/?query=nothing"))[2] == "\nlog not found for nothing\n"
    assert "try without specifying options" in (await get(root, "/?query=web&tailLines=1"))[2]
    assert (await get(root, "/?query=/boot.log"))[2].startswith("hello")
    assert (await get(root, "/?query=/../outside/secret"))[0] == 404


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
async def test_invalid_node_log_query_returns_descriptive_error(root, query, code, why):
    found, _, text = await get(root, f"/?{query}")
    assert found == code
    assert why in text


async def test_node_log_request_with_both_a_query_and_a_file_path_is_rejected(root):
    assert (await get(root, "/boot.log?query=a"))[0] == 406


def test_node_log_query_parser_returns_none_without_query_parameters():
    assert parse_query("") is parse_query("timeout=3s") is None
    query = parse_query("query=a&untilTime=2026-01-01T00:00:00Z")
    assert query.until == datetime(2026, 1, 1, tzinfo=UTC)
