"""Finds out why one pod is not working, and which workload it belongs to. All functions are pure."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time

MAX_WORD = 64
MAX_MESSAGE = 300
"""The limits, in characters, for text that a node controls. Every dashboard receives this text."""
PROBE_PATIENCE_SECONDS = 30.0
"""A readiness probe may fail for this long before it is reported, because it also fails during a normal start."""
REPEATED_RESTARTS = 3
RECENT_SECONDS = 120.0
"""A running container is in a crash loop if it has restarted REPEATED_RESTARTS times and last exited this recently."""
_OWNER = re.compile(r"\w{1,63} [a-z0-9][a-z0-9.-]{0,252}", re.ASCII)
"""The kind and the name of an owner. The API accepts any text in an owner reference."""
_MISSING = re.compile(r'\b(secret|configmap) ("[^"]+") not found')
_IMAGE_REASONS = frozenset({"ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"})
_START_REASONS = frozenset({"CreateContainerConfigError", "CreateContainerError", "RunContainerError"})


class WorkloadKey(NamedTuple):
    """Identifies a workload. A pod without a controller is a workload of the kind Pod."""

    namespace: str
    kind: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A cause that was found. `type` is a key of `remedies.WORKLOADS`, and the names are used in its command."""

    type: str
    message: str
    since: str
    pod: str = ""
    container: str = ""
    claim: str = ""


def workload_of(pod: core_v1.Pod) -> WorkloadKey:
    """Return the workload that users know a pod by: its Deployment rather than its ReplicaSet, for example."""
    meta = pod.metadata
    owner = next((each for each in meta.owner_references if each.controller and each.kind != "Node"), None)
    if owner is None or not _OWNER.fullmatch(f"{owner.kind} {owner.name}"):
        return WorkloadKey(meta.namespace, "Pod", meta.name)
    suffix = "-" + meta.labels.get("pod-template-hash", "")
    if owner.kind == "ReplicaSet" and owner.name.endswith(suffix):
        return WorkloadKey(meta.namespace, "Deployment", owner.name.removesuffix(suffix))
    return WorkloadKey(meta.namespace, owner.kind, owner.name)


def printable(text: str, limit: int = MAX_WORD) -> str:
    """Shorten text from a node to `limit` characters, and replace control characters, which terminals would obey."""
    text = text[:limit]
    return text if text.isprintable() else "".join(each if each.isprintable() else " " for each in text)


def not_ready_since(pod: core_v1.Pod) -> str | None:
    """Return the time (RFC 3339) since which a pod has not been Ready, or None if it is Ready."""
    ready = find_condition(pod.status.conditions, "Ready")
    if ready is not None and ready.status == "True":
        return None
    return (ready.last_transition_time if ready else "") or pod.metadata.creation_timestamp


def running_failure(pod: core_v1.Pod, warnings: Sequence[core_v1.Event], *, now: float) -> Failure | None:
    """
    Return why a pod fails on its node, or None if it works or may still be starting.

    Args:
        pod: A pod that is bound to a node and has not terminated.
        warnings: The pod's Warning events, newest first.
        now: The current time in Unix seconds.
    """
    since = not_ready_since(pod)
    for container, status in _containers(pod):
        found = _waiting_cause(container, status) or _crash_cause(container, status, warnings, now=now)
        if found:
            return Failure(
                type=found[0],
                message=found[1],
                since=since or pod.status.start_time,
                pod=pod.metadata.name,
                container=container.name,
            )
    probe = _probe_message(warnings, ("Readiness",))
    if since and probe and now - parse_time(since) >= PROBE_PATIENCE_SECONDS:
        return Failure(type="ProbeFailed", message=probe, since=since, pod=pod.metadata.name)
    return None


def _containers(pod: core_v1.Pod) -> Iterator[tuple[core_v1.Container, core_v1.ContainerStatus]]:
    """Yield each container with its status. Names come from the spec, because a node can report any name."""
    statuses = {
        each.name: each for each in (*pod.status.init_container_statuses, *pod.status.container_statuses)
    }
    for container in (*pod.spec.init_containers, *pod.spec.containers):
        if container.name in statuses:
            yield container, statuses[container.name]


def _waiting_cause(container: core_v1.Container, status: core_v1.ContainerStatus) -> tuple[str, str] | None:
    """Return the problem type and the message if the container cannot be created."""
    waiting = status.state.waiting if status.state else None
    if waiting is None:
        return None
    if waiting.reason in _IMAGE_REASONS:
        return "ImagePullFailed", f'The image "{container.image}" cannot be pulled. {waiting.message}'
    if missing := _MISSING.search(waiting.message):
        kind = "Secret" if missing[1] == "secret" else "ConfigMap"
        return f"{kind}Missing", f"The {kind} {missing[2]} does not exist."
    if waiting.reason in _START_REASONS:
        return "StartFailed", waiting.message
    return None


def _crash_cause(
    container: core_v1.Container,
    status: core_v1.ContainerStatus,
    warnings: Sequence[core_v1.Event],
    *,
    now: float,
) -> tuple[str, str] | None:
    """Return the problem type and the message if the container exits repeatedly."""
    state = status.state or core_v1.ContainerState()
    ended = state.terminated or (status.last_state.terminated if status.last_state else None)
    is_backing_off = state.waiting is not None and state.waiting.reason == "CrashLoopBackOff"
    if not is_backing_off and not (ended and _exited_again(status, ended, now=now)):
        return None
    if ended and ended.reason == "StartError":
        return "StartFailed", ended.message
    restarts = f"Restarts so far: {status.restart_count}."
    if ended and ended.reason == "OOMKilled":
        limit = container.resources.limits.get("memory") if container.resources else None
        cause = (
            f"exceeded its memory limit of {limit}"
            if limit
            else "was killed because the node ran out of memory"
        )
        return "OOMKilled", f"Container {container.name} {cause}. {restarts}"
    if probe := _probe_message(warnings, ("Liveness", "Startup")):
        return "ProbeFailed", probe
    code = f" with code {ended.exit_code}" if ended else ""
    return "CrashLoopBackOff", f"Container {container.name} exited{code}. {restarts}"


def _exited_again(
    status: core_v1.ContainerStatus, ended: core_v1.ContainerStateTerminated, *, now: float
) -> bool:
    """Return whether a container is in a crash loop, but between two periods of back-off."""
    if not ended.finished_at:
        # The container did not exit. Its node lost power.
        return False
    if status.state and status.state.terminated:
        return bool(status.restart_count and ended.exit_code)
    return status.restart_count >= REPEATED_RESTARTS and now - parse_time(ended.finished_at) < RECENT_SECONDS


def _probe_message(warnings: Sequence[core_v1.Event], kinds: tuple[str, ...]) -> str:
    return next(
        (each.message for each in warnings if each.reason == "Unhealthy" and each.message.startswith(kinds)),
        "",
    )
