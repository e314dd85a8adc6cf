"""Tests journal queries, with a program that stands in for journalctl."""

from tests.support.kubelet.node_logs import get, root

__all__ = ["root"]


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
