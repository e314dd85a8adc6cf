"""Measures whether the agent's memory grows while a real node runs and deletes pods without a pause.

  make bench BENCH=soak FLAGS="--minutes 120"

Each round runs eight pods that succeed, fail or never start, reads a log, runs a command and deletes
everything. The benchmark takes a sample after each round. The agent's bounded caches take about 70 rounds to
fill, so the growth is computed from the second half of the samples. A short run therefore overstates it.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
from functools import partial
from typing import NamedTuple

import psutil

from edgekube.config.paths import NODE_RUN
from edgekube.lab import demo
from tests.benchmarks import method
from tests.benchmarks.sandboxed_cluster import cluster, connected, memory_mib, pids
from tests.support import churn


class Sample(NamedTuple):
    minutes: float
    agent_mib: float
    server_mib: float
    descriptors: int
    files: int


async def soak(options, minutes):
    def find(command):
        # The programs that start the process have its command line among their arguments too.
        found = pids(f"edgekube.cli.main {command}", str(options.data_dir))
        return max(found, key=lambda pid: memory_mib(pid, "RssAnon"))

    async def use_streams(namespace, pod):
        access = (f"--kubeconfig={options.data_dir}/server/admin.kubeconfig", f"--namespace={namespace}")
        for command in (("logs", *access, pod), ("exec", *access, pod, "--", "true")):
            await asyncio.to_thread(subprocess.check_output, [*method.EDGEKUBE, *command])

    agent = find("agent")
    server = find("server")
    samples = []
    start = time.monotonic()
    async with connected(options) as (client, _):
        while len(samples) < 4 or samples[-1].minutes < minutes:
            name = f"round-{len(samples)}"
            await churn.run_round(client, name, node=options.node_name, image=demo.IMAGE, use_pod=use_streams)
            # Anonymous memory leaves out the libraries, whose pages come and go with the page cache.
            sample = Sample(
                minutes=(time.monotonic() - start) / 60,
                agent_mib=memory_mib(agent, "RssAnon"),
                server_mib=memory_mib(server, "RssAnon"),
                descriptors=psutil.Process(agent).num_fds(),
                files=sum(len(names) for _, _, names in os.walk(f"/proc/{agent}/root{NODE_RUN}")),
            )
            if not samples or int(sample.minutes) > int(samples[-1].minutes):
                print(f"agent {agent}, round {len(samples)}: {sample}", file=sys.stderr, flush=True)
            samples.append(sample)
    return samples


def growth_per_minute(samples, field):
    half = samples[len(samples) // 2 :]
    values = [getattr(each, field) for each in half]
    return statistics.linear_regression([each.minutes for each in half], values).slope


def server_rows(samples):
    return {
        "Pods run": len(samples) * churn.PODS_PER_ROUND,
        "Duration (min)": samples[-1].minutes,
        "Anonymous memory of the server at half time (MiB)": samples[len(samples) // 2].server_mib,
        "Anonymous memory of the server at the end (MiB)": samples[-1].server_mib,
        "Growth of the server's memory (kB/min)": growth_per_minute(samples, "server_mib") * 2**20 / 1000,
    }


def agent_rows(samples):
    growth = partial(growth_per_minute, samples)
    return {
        "Anonymous memory of the agent after the first round (MiB)": samples[0].agent_mib,
        "Anonymous memory of the agent at half time (MiB)": samples[len(samples) // 2].agent_mib,
        "Anonymous memory of the agent at the end (MiB)": samples[-1].agent_mib,
        "Growth of the agent's memory (kB/min)": growth("agent_mib") * 2**20 / 1000,
        "Growth of the agent's file descriptors (per hour)": growth("descriptors") * 60,
        "Growth of the files in the agent's run directory (per hour)": growth("files") * 60,
    }


def take_samples(minutes):
    with cluster() as options:
        return asyncio.run(soak(options, minutes))


def measure(minutes):
    samples = take_samples(minutes)
    return server_rows(samples) | agent_rows(samples)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=3, help="duration of the test, in minutes")
    run = partial(measure, parser.parse_args().minutes)
    method.compare({"edgekube": run}, previous=run, runs=1, concurrently=True)
