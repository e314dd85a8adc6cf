"""
Removes a node's pods, mounts, interfaces and packet rules from a machine that is not a sandbox.

Pods keep running when the agent stops, so that it can be restarted; `edgekube down` has to end them.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from edgekube.config import membership
from edgekube.config.membership import ClusterFacts, NotJoined
from edgekube.config.paths import NODE_RUN, AgentPaths
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.filesystem.mounts import unmount_below
from edgekube.network.config import NodeNetworkConfig
from edgekube.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules
from edgekube.network.pods.linux import LinuxPodNetwork
from edgekube.node.common.config import MOUNT_RECORDS
from edgekube.node.volumes.network.mounts import read_records
from edgekube.runtime.cgroups import slice_of

TERMINATION_TIMEOUT_SECONDS = 10.0
"""Seconds pods' processes may take to be gone."""
MONITOR_GRACE_SECONDS = 3.0


def clear_node(paths: AgentPaths, cgroup: str) -> None:
    """Kill the pods below `cgroup` and remove everything that the agent set up; idempotent."""
    kill_pods(lambda: _processes(paths.podman, cgroup))
    for file, record in read_records(paths.root / MOUNT_RECORDS).items():
        # The next agent has to mount it again, also in this boot.
        write_atomic(file, msgspec.json.encode(msgspec.structs.replace(record, boot_id="")))
        for place in filter(None, (record.target, record.staging)):
            unmount_below(Path(place).parent)
    for folder in (paths.root, NODE_RUN):
        unmount_below(folder)
    with contextlib.suppress(NotJoined):
        asyncio.run(_clear_network(paths, membership.load(paths.membership).facts))


def kill_pods(find: Callable[[], Iterable[int]], *, grace: float = MONITOR_GRACE_SECONDS) -> None:
    """
    Kill processes until `find` yields no pid; monitors only after `grace` seconds.

    A container whose monitor has not noted its end is running in podman's eyes, until an agent finds out.
    """
    spared_until = time.monotonic() + grace
    while (found := list(find())) and time.monotonic() < spared_until + TERMINATION_TIMEOUT_SECONDS:
        for pid in found:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                if time.monotonic() >= spared_until or Path(f"/proc/{pid}/comm").read_bytes() != b"conmon\n":
                    os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)


def terminate_pods(cgroup: str, *, seconds: float) -> None:
    """Send SIGTERM to the pods' processes, and wait a while for them to end."""
    deadline = time.monotonic() + seconds
    for pid in _processes(None, cgroup):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    while any(_processes(None, cgroup)) and time.monotonic() < deadline:
        time.sleep(0.2)


def _processes(podman: Path | None, cgroup: str) -> Iterator[int]:
    """Yield the pids of pods' processes, and of their monitors, who name the pod's folder."""
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            places = [line.split(":", 2)[2] for line in (entry / "cgroup").read_text().splitlines()]
            words = (entry / "cmdline").read_bytes().split(b"\0")
            monitor = (
                podman and words[0].endswith(b"conmon") and any(w.startswith(bytes(podman)) for w in words)
            )
            if monitor or any(place.startswith((f"{cgroup}/", f"/{slice_of(cgroup)}/")) for place in places):
                yield int(entry.name)


async def _clear_network(paths: AgentPaths, facts: ClusterFacts) -> None:
    # Which part of the cluster's addresses was this node's does not matter any more.
    addressing = NodeNetworkConfig(
        pod_cidr=facts.cluster_cidr,
        cluster_cidr=facts.cluster_cidr,
        service_cidr=facts.service_cidr,
        pod_cidr6=facts.cluster_cidr6,
        cluster_cidr6=facts.cluster_cidr6,
        service_cidr6=facts.service_cidr6,
    )
    await LinuxPodNetwork(addressing, paths.network).clear()
    for rules in (
        NftablesServiceRules(ClusterCidrs(service_cidr=facts.service_cidr, cluster_cidr=facts.cluster_cidr)),
        NftablesPolicyRules(),
    ):
        await rules.clear()
        rules.close()
