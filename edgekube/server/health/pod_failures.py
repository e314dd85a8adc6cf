"""Find out why a pod is not working, and which workload it belongs to.

The functions in this module do no I/O.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.edge.pod_rollouts import COMMITTED, SWITCHED, TRIAL, is_replaced_by, replacement_of
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time

MAX_WORD = 64
"""The maximum length of a short value from a node, in characters. Every dashboard receives this text."""
MAX_MESSAGE = 300
"""The maximum length of a message from a node, in characters."""
GRACE_SECONDS = 30.0
"""A failing readiness probe or mount is reported only after this time, as a normal start has them too."""
MAX_SEARCHED = 4000
"""The number of characters of a message that are searched for its cause."""
REPEATED_RESTARTS = 3
RECENT_SECONDS = 120.0
"""A running container is in a crash loop if it has restarted `REPEATED_RESTARTS` times and last exited within
this time.
"""
_OWNER = re.compile(r"\w{1,63} [a-z0-9][a-z0-9.-]{0,252}", re.ASCII)
"""The kind and the name of an owner. The API accepts any text in an owner reference."""
_MISSING = re.compile(r'\b(secret|configmap) ("[^"]+") not found')
_PULL_CAUSES = {
    "ImagePullDeferred": "are deferred|download limit applies",
    "ImageDiskFull": "no space left",
    "ImageWrongArchitecture": "no image found in (manifest list|image index)|no matching manifest",
    "RegistryRateLimited": "http 429|toomanyrequests|too many requests",
    "RegistryUntrusted": r"x509|\[ssl|certificate|http response to https",
    "ImageAccessDenied": "http 40[13]|unauthorized|denied|authentication required|invalid username",
    "ImageNotFound": "http 404|(manifest|name) unknown|not found",
    "RegistryUnreachable": (
        "http 5|no response within|timeout|timed out|refused|unreachable|no route|no such host|dial tcp"
        "|name resolution|service not known|connect call failed|connection reset|no progress"
    ),
}
"""The messages of the agent, podman and Docker when a pull fails, as patterns for `match_cause`."""
_START_CAUSES = {
    "KeyMissing": r"couldn't find key|non-existent \w+ key",
    "DeviceDisconnected": "is not connected",
    "RunsAsRoot": "runasnonroot|non-root policy",
    "ImageWrongArchitecture": "exec format error",
    "CommandNotFound": "executable file|attempted to invoke a command|no command or entrypoint",
}
_SETUP_CAUSES = {
    "FailedMount": "VolumeMountFailed",
    "FailedAttachVolume": "VolumeMountFailed",
    "FailedCreatePodSandBox": "PodNetworkFailed",
    "FailedPrepareDynamicResources": "DeviceSetupFailed",
}
"""The problem types by the reason of the event that reports why a pod cannot be set up."""
_IMAGE_REASONS = {
    "ErrImagePull": "",
    "ImagePullBackOff": "",
    "ErrImageNeverPull": "ImageNotImported",
    "InvalidImageName": "InvalidImageName",
}
"""The problem types by the reason of a waiting container. An empty type means that the message decides."""
_START_REASONS = frozenset({"CreateContainerConfigError", "CreateContainerError", "RunContainerError"})


class WorkloadKey(NamedTuple):
    """Identifies a workload. A pod without a controller is a workload of the kind Pod."""

    namespace: str
    kind: str
    name: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The cause of a pod's failure.

    `type` selects an entry in the catalog of problems, which suggests a command to the user. `pod`,
    `container`, `claim` and `node` are the names that are inserted into that command.
    """

    type: str
    message: str
    since: str
    pod: str = ""
    container: str = ""
    claim: str = ""
    node: str = ""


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


def match_cause(message: str, patterns: Mapping[str, str], default: str) -> str:
    """Return the first problem type whose pattern occurs in a message, or `default` if none does.

    Args:
        patterns: Regular expressions in lowercase, by problem type.
    """
    text = message[:MAX_SEARCHED].lower()
    return next((cause for cause, pattern in patterns.items() if re.search(pattern, text)), default)


def not_ready_since(pod: core_v1.Pod) -> str | None:
    """Return the time (RFC 3339) since which a pod has not been Ready, or None if it is Ready."""
    ready = find_condition(pod.status.conditions, "Ready")
    if ready is not None and ready.status == "True":
        return None
    return (ready.last_transition_time if ready else "") or pod.metadata.creation_timestamp


def without_parked_pods(pods: Sequence[core_v1.Pod]) -> list[core_v1.Pod]:
    """Remove the pod that does not serve its workload from each pair of a predecessor and a successor.

    That pod is stopped on purpose or is not needed yet, so it does not have to be ready.

    Args:
        pods: Pods that have not terminated.
    """
    by_uid = {pod.metadata.uid: pod for pod in pods}
    parked = set()
    for uid, successor in by_uid.items():
        replacement = replacement_of(successor)
        predecessor = by_uid.get(replacement.uid) if replacement else None
        if predecessor is None or not is_replaced_by(predecessor, successor):
            continue
        switched = find_condition(successor.status.conditions, SWITCHED)
        has_begun = switched is not None and switched.reason in {TRIAL, COMMITTED}
        only_old_is_ready = not_ready_since(predecessor) is None and not_ready_since(successor) is not None
        parked.add(predecessor.metadata.uid if has_begun and not only_old_is_ready else uid)
    return [pod for pod in pods if pod.metadata.uid not in parked]


def running_failure(pod: core_v1.Pod, warnings: Sequence[core_v1.Event], *, now: float) -> Failure | None:
    """Return why a pod fails on its node, or None if it works or may still be starting.

    Args:
        pod: A pod that is bound to a node and has not terminated.
        warnings: The pod's Warning events, newest first.
        now: The current time in Unix seconds.
    """
    since = not_ready_since(pod)
    has_pod_limit = bool(pod.spec.resources and pod.spec.resources.limits.get("memory"))
    for container, status in _containers(pod):
        found = _waiting_cause(container, status) or _crash_cause(
            container, status, warnings, has_pod_limit=has_pod_limit, now=now
        )
        if found:
            return Failure(
                type=found[0],
                message=found[1],
                since=since or pod.status.start_time,
                pod=pod.metadata.name,
                container=container.name,
                node=pod.spec.node_name,
            )
    if not since or now - parse_time(since) < GRACE_SECONDS:
        return None
    found = _setup_cause(pod, warnings)
    if not found and (probe := _probe_message(warnings, ("Readiness",))):
        found = "ProbeFailed", probe
    return Failure(type=found[0], message=found[1], since=since, pod=pod.metadata.name) if found else None


def _setup_cause(pod: core_v1.Pod, warnings: Sequence[core_v1.Event]) -> tuple[str, str] | None:
    """Return a problem type and a message if a pod's volumes, devices or network cannot be set up."""
    event = next((each for each in warnings if each.reason in _SETUP_CAUSES), None)
    # An event outlives the failure, so the message of a waiting container must confirm it.
    for _, status in _containers(pod):
        if event and status.state and status.state.waiting and (message := status.state.waiting.message):
            return match_cause(message, _START_CAUSES, _SETUP_CAUSES[event.reason]), message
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
        details = waiting.message.split("ErrImagePull: ", 1)[-1]
        # The name of the image could contain one of the patterns.
        cause = match_cause(details.replace(container.image, ""), _PULL_CAUSES, "ImagePullFailed")
        message = f'The image "{container.image}" cannot be pulled. {details}'
        return _IMAGE_REASONS[waiting.reason] or cause, message
    if missing := _MISSING.search(waiting.message):
        kind = "Secret" if missing[1] == "secret" else "ConfigMap"
        return f"{kind}Missing", f"The {kind} {missing[2]} does not exist."
    if waiting.reason in _START_REASONS:
        return match_cause(waiting.message, _START_CAUSES, "StartFailed"), waiting.message
    return None


def _crash_cause(
    container: core_v1.Container,
    status: core_v1.ContainerStatus,
    warnings: Sequence[core_v1.Event],
    *,
    has_pod_limit: bool,
    now: float,
) -> tuple[str, str] | None:
    """Return a problem type and a message if a container exits repeatedly, or else None."""
    state = status.state or core_v1.ContainerState()
    ended = state.terminated or (status.last_state.terminated if status.last_state else None)
    is_backing_off = state.waiting is not None and state.waiting.reason == "CrashLoopBackOff"
    if not is_backing_off and not (ended and _exited_again(status, ended, now=now)):
        return None
    if ended and ended.reason == "StartError":
        return match_cause(ended.message, _START_CAUSES, "StartFailed"), ended.message
    restarts = f"Restarts so far: {status.restart_count}."
    if ended and ended.reason == "OOMKilled":
        limit = container.resources.limits.get("memory") if container.resources else None
        if limit:
            return "OOMKilled", f"Container {container.name} exceeded its memory limit of {limit}. {restarts}"
        cause = "OOMKilled" if has_pod_limit else "NodeOutOfMemory"
        return cause, f"Container {container.name} was killed for lack of memory. {restarts}"
    if probe := _probe_message(warnings, ("Liveness", "Startup")):
        return "ProbeFailed", probe
    code = f" with code {ended.exit_code}" if ended else ""
    cause = (
        "ContainerCompletes" if ended and ended.finished_at and not ended.exit_code else "CrashLoopBackOff"
    )
    return cause, f"Container {container.name} exited{code}. {restarts}"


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
