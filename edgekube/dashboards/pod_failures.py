"""Find out why a pod is not working, and which workload it belongs to.

The functions in this module do no I/O.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time

MAX_WORD = 64
"""The maximum length of a short value from a node, in characters. Every dashboard receives this text."""
MAX_MESSAGE = 300
"""The maximum length of a message from a node, in characters."""
PROBE_GRACE_SECONDS = 30.0
"""A failing readiness probe is reported only after this time, because it also fails during a normal start."""
REPEATED_RESTARTS = 3
RECENT_SECONDS = 120.0
"""A running container is in a crash loop if it has restarted `REPEATED_RESTARTS` times and last exited within
this time.
"""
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
    """The cause of a pod's failure.

    `type` selects an entry in `remedies.WORKLOADS`, which suggests a command to the user. `pod`, `container`
    and `claim` are the names that are inserted into that command.
    """

    type: str
    message: str
    since: str
    pod: str = ""
    container: str = ""
    claim: str = ""


def workload_of(pod: core_v1.Pod) -> WorkloadKey:
    """Return the workload of a pod, such as its Deployment rather than its ReplicaSet."""
    meta = pod.metadata
    owner = next((each for each in meta.owner_references if each.controller and each.kind != "Node"), None)
    if owner is None or not _OWNER.fullmatch(f"{owner.kind} {owner.name}"):
        return WorkloadKey(meta.namespace, "Pod", meta.name)
    suffix = "-" + meta.labels.get("pod-template-hash", "")
    if owner.kind == "ReplicaSet" and owner.name.endswith(suffix):
        return WorkloadKey(meta.namespace, "Deployment", owner.name.removesuffix(suffix))
    return WorkloadKey(meta.namespace, owner.kind, owner.name)


def printable(text: str, limit: int = MAX_WORD) -> str:
    """Truncate text from a node to `limit` characters and replace its control characters.

    A terminal would interpret control characters as commands.
    """
    text = text[:limit]
    return text if text.isprintable() else "".join(each if each.isprintable() else " " for each in text)


def not_ready_since(pod: core_v1.Pod) -> str | None:
    """Return the time (RFC 3339) since which a pod has not been Ready, or None if it is Ready."""
    ready = find_condition(pod.status.conditions, "Ready")
    if ready is not None and ready.status == "True":
        return None
    return (ready.last_transition_time if ready else "") or pod.metadata.creation_timestamp


def running_failure(pod: core_v1.Pod, warnings: Sequence[core_v1.Event], *, now: float) -> Failure | None:
    """Return why a pod fails on its node, or None if it works or may still be starting.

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
    if since and probe and now - parse_time(since) >= PROBE_GRACE_SECONDS:
        return Failure(type="ProbeFailed", message=probe, since=since, pod=pod.metadata.name)
    return None


def _containers(pod: core_v1.Pod) -> Iterator[tuple[core_v1.Container, core_v1.ContainerStatus]]:
    """Yield each of a pod's containers together with its status.

    A status whose name is not in the pod's spec is ignored, because a node could report arbitrary names.
    """
    statuses = {
        each.name: each for each in (*pod.status.init_container_statuses, *pod.status.container_statuses)
    }
    for container in (*pod.spec.init_containers, *pod.spec.containers):
        if container.name in statuses:
            yield container, statuses[container.name]


def _waiting_cause(container: core_v1.Container, status: core_v1.ContainerStatus) -> tuple[str, str] | None:
    """Return a problem type and a message if a container cannot be created, or else None."""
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
    """Return a problem type and a message if a container exits repeatedly, or else None."""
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
    """Return whether a container is crash looping, although it is not in CrashLoopBackOff now."""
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
