"""Remove a node's pods, mounts, network interfaces and nftables rules from a real machine.

Pods keep running when the agent stops, so that the agent can be restarted without disruption. `edgekube down`
must therefore terminate them itself, unless the whole node runs in its own Linux namespaces.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes.kubelet_layout import remove_pod_directory
from edgekube.agent.kubelet.volumes.network.mounts import read_records, record_file
from edgekube.config import membership
from edgekube.config.kubelet import MOUNT_RECORDS, PODS
from edgekube.config.membership import ClusterFacts, NotJoined
from edgekube.config.node_options import KUBELET_DEFAULTS
from edgekube.config.paths import DISK_IMAGE_MOUNTS, NODE_RUN, AgentPaths
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.firewall.linux import LinuxFirewall
from edgekube.host.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.host.runtime.cgroups import slice_of
from edgekube.lib.filesystem.mounts import unmount_below, unmount_file_system

TERMINATION_TIMEOUT_SECONDS = 10.0
"""The time to wait for the processes of pods to exit after they are killed."""
MONITOR_GRACE_SECONDS = 3.0


def clear_node(paths: AgentPaths, cgroup: str, *, root_dir: Path = KUBELET_DEFAULTS["root_dir"]) -> None:
    """Kill the pods in `cgroup` and remove everything that the agent set up. This is idempotent.

    `root_dir` is the agent's `--root-dir`.
    """
    kill_pods(lambda: _processes(paths.podman, cgroup))
    for file, record in read_records(paths.root / MOUNT_RECORDS).items():
        # Clear the boot ID, so that the next agent mounts the volume again even without a reboot.
        record_file(file).save(msgspec.structs.replace(record, boot_id=""))
        for path in filter(None, (record.target, record.staging)):
            unmount_below(Path(path).parent)
    # Another Kubernetes installation may have its own pods in `root_dir`.
    for folder in (paths.root / PODS).glob("*"):
        remove_pod_directory(root_dir, PodFolder(folder).uid)
    for folder in DISK_IMAGE_MOUNTS.glob("*"):
        unmount_file_system(folder)
    for folder in (paths.root, NODE_RUN):
        unmount_below(folder)
    with contextlib.suppress(NotJoined):
        asyncio.run(_clear_network(paths, membership.load(paths.membership).facts))


def kill_pods(find: Callable[[], Iterable[int]], *, grace: float = MONITOR_GRACE_SECONDS) -> None:
    """Kill the processes that `find` returns, until there are none left or the timeout expires.

    Container monitors (conmon) are spared for the first `grace` seconds, so that they can record the exit of
    their containers. Otherwise podman reports those containers as running until an agent checks them.
    """
    spared_until = time.monotonic() + grace
    while (found := list(find())) and time.monotonic() < spared_until + TERMINATION_TIMEOUT_SECONDS:
        for pid in found:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                if time.monotonic() >= spared_until or Path(f"/proc/{pid}/comm").read_bytes() != b"conmon\n":
                    os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)


def terminate_pods(cgroup: str, *, seconds: float) -> None:
    """Send SIGTERM to the processes of the pods in `cgroup`, and wait up to `seconds` for their exit."""
    deadline = time.monotonic() + seconds
    for pid in _processes(None, cgroup):
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            # gVisor forwards the signal to the app. The app fails if the signal also reaches gVisor's file
            # server (gofer), or its stub processes, which have no command line.
            command = Path(f"/proc/{pid}/cmdline").read_bytes()
            if command and not command.startswith(b"runsc-gofer\0"):
                os.kill(pid, signal.SIGTERM)
    while any(_processes(None, cgroup)) and time.monotonic() < deadline:
        time.sleep(0.2)


def _processes(podman: Path | None, cgroup: str) -> Iterator[int]:
    """Yield the PIDs of the pods' processes and of their container monitors (conmon).

    `podman` is the agent's podman directory. A conmon process is included if one of its arguments is a path
    in that directory. Pass None to skip this search for conmon processes.
    """
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            cgroups = [line.split(":", 2)[2] for line in (entry / "cgroup").read_text().splitlines()]
            argv = (entry / "cmdline").read_bytes().split(b"\0")
            monitor = (
                podman and argv[0].endswith(b"conmon") and any(w.startswith(bytes(podman)) for w in argv)
            )
            if monitor or any(path.startswith((f"{cgroup}/", f"/{slice_of(cgroup)}/")) for path in cgroups):
                yield int(entry.name)


async def _clear_network(paths: AgentPaths, facts: ClusterFacts) -> None:
    # Cleanup does not need this node's own pod CIDR, so the cluster CIDR is used in its place.
    addressing = NodeNetworkConfig(
        pod_cidr=facts.cluster_cidr,
        cluster_cidr=facts.cluster_cidr,
        service_cidr=facts.service_cidr,
        pod_cidr6=facts.cluster_cidr6,
        cluster_cidr6=facts.cluster_cidr6,
        service_cidr6=facts.service_cidr6,
    )
    await LinuxPodNetwork(addressing, paths.network).clear()
    await LinuxFirewall().clear()
    for rules in (
        NftablesServiceRules(ClusterCidrs(service_cidr=facts.service_cidr, cluster_cidr=facts.cluster_cidr)),
        NftablesPolicyRules(),
    ):
        await rules.clear()
        rules.close()
