"""Test the kubelet's /logs/ endpoint, which serves files in /var/log and the systemd journal."""

from datetime import UTC, datetime

import pytest

from edgekube.agent.kubelet.log.node_log_query import parse_query
from tests.support.kubelet.node_logs import get, root

__all__ = ["root"]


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


async def test_node_logs_follow_links_into_the_moved_logs_but_not_out_of_them(root):
    moved = root.with_name("moved")
    (moved / "containers").mkdir(parents=True)
    (root / "pods").rename(moved / "pods")
    for name in ("pods", "containers"):
        (root / name).symlink_to(moved / name)
    (moved / "containers/x.log").symlink_to(root / "pods/x.log")
    (moved / "pods/out").symlink_to(root / "out")
    (moved / "pods/loop").symlink_to("loop")
    assert (await get(root, "/pods/x.log"))[0] == 404
    assert "x.log" in (await get(root, "/pods/", moved=moved))[2]
    for url in ("/pods/x.log", "/containers/x.log", "/?query=/pods/x.log"):
        assert (await get(root, url, moved=moved))[::2] == (200, "x")
    for url in ("/pods/out/secret", "/pods/../../outside/secret", "/out/secret", "/pods/loop", "/pods/%00"):
        assert (await get(root, url, moved=moved))[0] == 404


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
