"""Changes of nftables rules are heard of, whoever makes them."""

import asyncio
import subprocess

import pytest

from edgekube.network.nftables.ruleset_events import RulesetMonitor


@pytest.mark.root
async def test_each_batch_is_one_call(namespace):
    calls = []
    heard = asyncio.Event()

    def changed():
        calls.append(len(calls))
        heard.set()

    async with RulesetMonitor(changed):
        for batch in (
            "add table ip a",
            "add chain ip a b; add rule ip a b accept; add set ip a s { type mark; }",
        ):
            heard.clear()
            await asyncio.to_thread(subprocess.run, ["nft", batch], check=True, timeout=20)
            await asyncio.wait_for(heard.wait(), 20)
    assert len(calls) == 2
