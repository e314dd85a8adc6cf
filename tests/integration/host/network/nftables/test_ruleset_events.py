"""Tests that the ruleset monitor notices nftables changes made by any program."""

import asyncio
import subprocess

import pytest

from edgekube.host.network.nftables.ruleset_events import RulesetMonitor


@pytest.mark.root
async def test_nftables_ruleset_monitor_runs_its_callback_once_per_batch_of_changes(namespace):
    calls = []
    notified = asyncio.Event()

    def changed():
        calls.append(len(calls))
        notified.set()

    async with RulesetMonitor(changed):
        for batch in (
            "add table ip a",
            "add chain ip a b; add rule ip a b accept; add set ip a s { type mark; }",
        ):
            notified.clear()
            await asyncio.to_thread(subprocess.run, ["nft", batch], check=True, timeout=20)
            await asyncio.wait_for(notified.wait(), 20)
    assert len(calls) == 2
