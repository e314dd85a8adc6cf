"""Counts the calls with which all processes of a cluster wait for the disk during the life of a pod."""

import asyncio
from collections import Counter

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.benchmarks.sandboxed_cluster import (
    cluster,
    connected,
    delete_pods,
    pod,
    processes_of,
    wait_for_service_account,
)
from tests.support.fsync_calls import synced_paths

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
PODS = 5


async def start_pod(client, watcher, name):
    await client.create(core.PODS, pod(name))
    await watcher.when(name, "Running")


def calls_by_file(paths, folder):
    return Counter(path.name for path in paths if path.is_relative_to(folder))


async def test_node_syncs_three_files_and_their_copies_once_to_start_a_pod_and_no_log_to_delete_it():
    names = [f"pod-{number}" for number in range(PODS)]
    with cluster() as options:
        async with connected(options) as (client, watcher):
            await wait_for_service_account(client)
            await start_pod(client, watcher, "warm")
            await asyncio.sleep(1)
            with synced_paths([process.pid for process in processes_of(options)]) as starts:
                for name in names:
                    await start_pod(client, watcher, name)
            with synced_paths([process.pid for process in processes_of(options)]) as deletions:
                await delete_pods(client, watcher, names)
    files = ("objects.log", "addresses.json", "containers.log")
    assert calls_by_file(starts, options.data_dir / "agent") == dict.fromkeys(files, 2 * PODS)
    assert calls_by_file(deletions, options.data_dir / "agent").keys() <= set(files)
