"""Refuse valid settings of the agent that would harm the pods of this machine in its current state.

A trial cannot protect against these, because a rollback does not undo an eviction. Only changed values count,
so that a machine that is already short of a resource still accepts a repair or an unrelated change.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.containers.cgroup_cleanup import pod_cgroups
from edgekube.agent.kubelet.eviction.plan import Observations
from edgekube.agent.kubelet.eviction.signals import observations
from edgekube.api import quantity
from edgekube.config.eviction_settings import EvictionSettings
from edgekube.config.node_options import NodeOptions
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.runtime import docker
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.registry.registries_yaml import find_mistakes
from edgekube.install.service_settings import agent_options
from edgekube.install.settings import AGENT, Settings
from edgekube.install.steps import ProvisionError
from edgekube.lib.errors import EdgekubeError


def check(before: Settings, after: Settings) -> None:
    """Raise ProvisionError if a change to the validated settings `after` would harm this machine's pods."""
    if before == after or AGENT not in before.services or AGENT not in after.services:
        return
    try:
        old = agent_options(before)
    except EdgekubeError:
        return  # The agent cannot start with the previous settings, so this change is a repair.
    new = agent_options(after)
    if not old.data_dir.is_dir():
        return
    is_docker = new.runtime.startswith("docker:")
    images = docker.data_root(new.runtime) if is_docker else AgentPaths(old.data_dir).podman
    board = LinuxBoard(disk=old.data_dir, images=images)
    facts = board.facts()
    observed = observations(board.stats(sensors=False), memory=facts.memory)
    harms = [
        *_crossed_thresholds(old.node.eviction, new.node.eviction, observed=observed),
        *_excessive_reservations(old.node, new.node, observed=observed, cpus=facts.cpus),
        *_conflicts_with_pods(old, new, pod_pids=list(_pids_of_running_pods(old.cgroup_root))),
        *_unusable_files(old, new),
    ]
    if harms:
        raise ProvisionError(". ".join([*harms, "Nothing was changed"]), problem_reason="InvalidSettings")


def _crossed_thresholds(
    old: EvictionSettings, new: EvictionSettings, *, observed: Observations
) -> Iterator[str]:
    for threshold in new.thresholds():
        found = observed.get(threshold.signal)
        if found is None or not found.capacity:
            continue
        is_soft = threshold.grace is not None
        previous = [each for each in old.thresholds() if each.signal == threshold.signal]
        levels = (each.amount.of(found.capacity) for each in previous if is_soft or each.grace is None)
        level = threshold.amount.of(found.capacity)
        is_size = threshold.resource in {"memory", "ephemeral-storage"}
        if level > max([found.available, *levels]):
            key = "eviction-soft" if is_soft else "eviction-hard"
            available = f"{found.available >> 20}Mi" if is_size else found.available
            yield f"{key}: the node would evict its pods, because {threshold.signal} is only {available}"
        elif all(each.reclaim != threshold.reclaim for each in previous) and (
            level + threshold.reclaim.of(found.capacity) > found.capacity
        ):
            yield f"eviction-minimum-reclaim: {threshold.signal} can never reach this amount"


def _excessive_reservations(
    old: NodeOptions, new: NodeOptions, *, observed: Observations, cpus: int
) -> Iterator[str]:
    """Check the resources other than memory, which the validation of the settings covers."""

    def reserved(node: NodeOptions, resource: str) -> int:
        return sum(
            quantity.milli(each.get(resource, "0")) for each in (node.kube_reserved, node.system_reserved)
        )

    limits = {"cpu": cpus, "ephemeral-storage": observed["nodefs.available"].capacity}
    if pids := observed.get("pid.available"):
        limits["pid"] = pids.available
    for resource, limit in limits.items():
        amount = reserved(new, resource)
        if amount > reserved(old, resource) and amount >= 1000 * limit:
            yield f"kube-reserved and system-reserved leave nothing of the resource {resource} for pods"


def _conflicts_with_pods(old: AgentOptions, new: AgentOptions, *, pod_pids: Sequence[int]) -> Iterator[str]:
    # The scheduler counts the agent's components too. The extra pod is the carrier of the next host change.
    needed = len(pod_pids) + len(new.node.kubelet.get("system_pods", ())) + 1
    if new.node.max_pods < min(old.node.max_pods, needed):
        yield f"max-pods: the node needs at least {needed}, for its current pods and one more"
    if not pod_pids:
        return
    old_limit, limit = (each.node.kubelet.get("pod_max_pids", -1) for each in (old, new))
    if 0 < limit <= max(pod_pids) and not 0 < old_limit <= limit:
        yield f"pod-max-pids: a pod already has {max(pod_pids)} processes and threads"
    if new.runtime != old.runtime:
        yield "runtime: the pods would run twice. Stop them with `sudo systemctl stop edgekube-pods`"


def _unusable_files(old: AgentOptions, new: AgentOptions) -> Iterator[str]:
    file = new.node.kubelet.get("resolv_conf")
    if file and file != old.node.kubelet.get("resolv_conf") and not Path(file).exists():
        yield f"resolv-conf: {file} does not exist, so pods would lose their name servers"
    registries = new.node.private_registry
    if registries != old.node.private_registry and registries.exists():
        yield from (f"private-registry: {each}" for each in find_mistakes(registries))
    folder = new.node.manifests
    previous = old.node.manifests or old.data_dir / "manifests"
    if folder and not folder.is_dir() and any(previous.glob("[!.]*")):
        yield f"pod-manifest-path: {folder} does not exist, so the static pods would stop"


def _pids_of_running_pods(cgroup_root: str) -> Iterator[int]:
    """Yield the number of processes and threads of each running pod. This works without the agent."""
    cgroups = Cgroups()
    for path in pod_cgroups(cgroups.root, cgroup_root):
        with suppress(OSError):
            if count := int((cgroups.folder("pids", path) / "pids.current").read_text()):
                yield count
