"""Find out why a pod does not work on its node, from its status and the causes that its agent reports.

The functions in this module do no I/O.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.edge.failure_causes import CONTAINER_CAUSE_PREFIX
from edgekube.api.edge.pushed_images import pod_spec_images
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem
from edgekube.server.health.pod_failures import GRACE_SECONDS, known_cause, not_ready_since, restated

STARTUP_GRACE_SECONDS = 60.0
"""The time for which a starting pod may show no progress before it is reported."""
INIT_GRACE_SECONDS = 90.0
"""The time for which an init container may run before it is reported."""
TASK_INIT_GRACE_SECONDS = 3600.0
STABLE_SECONDS = 60.0
"""A crash loop has ended when a run has lasted for this time, and twice as long as the previous run."""
MAX_STABLE_SECONDS = 3600.0
MIN_TASK_SECONDS = 10.0
"""A program that succeeds sooner has probably moved to the background, or has only printed its usage."""
_IMAGE_REASONS = {
    "ErrImagePull": "ImagePullFailed",
    "ImagePullBackOff": "ImagePullFailed",
    "ErrImageNeverPull": "ImageNotImported",
    "InvalidImageName": "InvalidImageName",
}
"""The default problem reasons, by the reason of a waiting container."""
_START_REASONS = frozenset({"CreateContainerConfigError", "CreateContainerError", "RunContainerError"})


class _Container(NamedTuple):
    spec: core_v1.Container
    status: core_v1.ContainerStatus
    state: core_v1.ContainerState
    reported: Problem
    """The cause and the details from the agent. Its reason is "" if there are none."""


def running_failures(pod: core_v1.Pod, *, now: float) -> list[Problem]:
    """Return why containers cannot be created or keep exiting. `now` is in Unix seconds."""
    found = (
        _waiting_failure(pod, each, now=now) or _crash_failure(pod, each, now=now)
        for each in _containers(pod)
    )
    return list(filter(None, found))


def describe_end(pod: core_v1.Pod) -> str:
    """Return a sentence about why a pod has failed."""
    if pod.status.message:
        return pod.status.message
    for spec, _, state, reported in _containers(pod):
        if (ended := state.terminated) and ended.exit_code:
            details = reported.message or (ended.message if ended.reason == "StartError" else "")
            if ended.reason == "OOMKilled":
                details = "It ran out of memory (OOMKilled), so check its memory limit."
            return f"Container {spec.name} exited with code {ended.exit_code}. {details}"
    return "A container exited with an error."


def slow_start(
    pod: core_v1.Pod, warnings: Sequence[core_v1.Event], *, failing: Container[str], now: float
) -> Problem | None:
    """Return what a pod has long been waiting for, or None if it is ready or has only just started.

    The reason is PodStarting for a pod that makes progress, or is within the time that its probes allow.

    Args:
        warnings: The pod's Warning events, newest first.
        failing: The names of the containers to ignore, because they already have a problem.
    """
    since = not_ready_since(pod)
    if not since or now - parse_time(since) < GRACE_SECONDS:
        return None
    containers = [each for each in _containers(pod) if each.spec.name not in failing]
    times = [since, *(each.last_transition_time for each in pod.status.conditions if each.status == "True")]
    times += [each.state.running.started_at for each in containers if each.state.running]
    times += [each.state.terminated.finished_at for each in containers if each.state.terminated]
    idle_seconds = now - max(map(parse_time, times))
    message = f"Pod {pod.metadata.name} makes no progress. {warnings[0].message if warnings else ''}"
    found = Problem(reason="PodNotReady", message=message, since=since, values={"pod": pod.metadata.name})
    if pulling := next((each for each in containers if each.reported.reason == "PodStarting"), None):
        found = restated(
            pulling.reported, "PodStarting", f'The node is pulling the image "{pulling.spec.image}".'
        )
    elif unready := [each for each in containers if each.state.running and not each.status.ready]:
        failures = (_unready_failure(pod, each, warnings=warnings, now=now) for each in unready)
        found = min(failures, key=lambda each: each.reason == "PodStarting")
    elif gate := next(
        (each for each in pod.status.conditions if each.reason == "ReadinessGatesNotReady"), None
    ):
        found = replace(found, message=gate.message)
    elif idle_seconds < STARTUP_GRACE_SECONDS:
        found = restated(found, "PodStarting", f"Pod {pod.metadata.name} is being set up.")
    else:
        found = _leftover_container(pod) or found
    is_early = now - parse_time(since) < STARTUP_GRACE_SECONDS
    return None if is_early and found.reason != "ProbeFailed" else found


def observe_probes(pod: core_v1.Pod, previous: Mapping[str, float], *, now: float) -> dict[str, float]:
    """Return the server's time since which each container has not passed its readiness probe, by name.

    The times in a pod's status begin again at each boot, and they come from a clock that may be wrong.
    """
    return {
        spec.name: previous.get(spec.name, now)
        for spec, status, _, _ in _containers(pod)
        if spec.readiness_probe and not status.ready and (status.started or spec.name in previous)
    }


def overdue_probe(pod: core_v1.Pod, since: Mapping[str, float], *, now: float) -> Problem | None:
    """Return a problem if a time from `observe_probes` is older than the container's probe allows."""
    for spec, status, _, reported in _containers(pod):
        probe = spec.readiness_probe
        began = since.get(spec.name, now)
        if probe and status.started and not status.ready and now - began > _allowed_seconds(probe):
            message = f"{_port_note(spec, probe)}Container {spec.name} has not passed its probe."
            return replace(reported, reason="ProbeFailed", message=message, since=format_time(began))
    return None


def _leftover_container(pod: core_v1.Pod) -> Problem | None:
    """Return a problem if one container of a task has ended, and another one keeps the pod running."""
    main = [each for each in _containers(pod) if each.spec in pod.spec.containers]
    running = next((each for each in main if each.state.running), None)
    for each in main if pod.spec.restart_policy in {"Never", "OnFailure"} else ():
        if running and (ended := each.state.terminated):
            if ended.exit_code:
                return restated(each.reported, "Failed", describe_end(pod))
            message = f"Container {each.spec.name} has finished, but {running.spec.name} is still running."
            return restated(running.reported, "SidecarKeepsRunning", message)
    return None


def _containers(pod: core_v1.Pod) -> Iterator[_Container]:
    """Yield each of a pod's containers together with its status.

    A status whose name is not in the pod's spec is ignored, because a node could report arbitrary names.
    """
    statuses = {
        each.name: each for each in (*pod.status.init_container_statuses, *pod.status.container_statuses)
    }
    for spec in (*pod.spec.init_containers, *pod.spec.containers):
        if status := statuses.get(spec.name):
            condition = find_condition(pod.status.conditions, CONTAINER_CAUSE_PREFIX + spec.name)
            reported = Problem(
                reason=known_cause(condition.reason) if condition else "",
                message=condition.message if condition else "",
                since=not_ready_since(pod) or pod.status.start_time,
                values={"pod": pod.metadata.name, "container": spec.name, "node": pod.spec.node_name},
            )
            yield _Container(spec, status, status.state or core_v1.ContainerState(), reported)


def _waiting_failure(pod: core_v1.Pod, container: _Container, *, now: float) -> Problem | None:
    waiting = container.state.waiting
    reported = container.reported
    if waiting is None or waiting.reason == "CrashLoopBackOff":
        return None
    if default := _IMAGE_REASONS.get(waiting.reason):
        image = reported.message if reported.message in pod_spec_images(pod.spec) else container.spec.image
        details = waiting.message.removeprefix(f'Back-off pulling image "{image}": ErrImagePull: ')
        if reported.reason == "PullSecretMissing":
            names = ", ".join(each.name for each in pod.spec.image_pull_secrets)
            details = f"The pod's imagePullSecrets are {names}. {details}"
        message = f'The image "{image}" cannot be pulled. {details}'
        is_valid = default != "InvalidImageName"
        return restated(reported, reported.reason or default, message, image=image if is_valid else "")
    # Otherwise, a message describes a failure to set up the pod's volumes, devices or network.
    has_lasted = waiting.message and now - parse_time(reported.since) >= GRACE_SECONDS
    if (
        waiting.reason in _START_REASONS
        or reported.reason in {"SecretMissing", "ConfigMapMissing"}
        or has_lasted
    ):
        return restated(reported, reported.reason or "StartFailed", waiting.message)
    return None


def _crash_failure(pod: core_v1.Pod, container: _Container, *, now: float) -> Problem | None:
    spec, status, state, reported = container
    ended = state.terminated or (status.last_state.terminated if status.last_state else None)
    is_backing_off = state.waiting is not None and state.waiting.reason == "CrashLoopBackOff"
    if not is_backing_off and not (ended and _exited_again(container, ended, now=now)):
        return None
    if ended and ended.reason == "StartError":
        return restated(reported, reported.reason or "StartFailed", ended.message)
    name = f"{'Init container' if spec in pod.spec.init_containers else 'Container'} {spec.name}"
    restarts = f"Restarts so far: {status.restart_count}."
    if ended and ended.reason == "OOMKilled":
        limits = (each.limits.get("memory") for each in (spec.resources, pod.spec.resources) if each)
        if limit := next(filter(None, limits), ""):
            return restated(reported, "OOMKilled", f"{name} exceeded its memory limit of {limit}. {restarts}")
        return restated(reported, "NodeOutOfMemory", f"{name} was killed for lack of memory. {restarts}")
    if reported.reason not in {"", "CrashLoopBackOff"} and reported.message:
        probes = (spec.startup_probe, spec.liveness_probe) if reported.reason == "KilledByProbe" else ()
        return restated(reported, reported.reason, f"{_port_note(spec, *probes)}{reported.message}")
    code = f" with code {ended.exit_code}" if ended else ""
    cause = "CrashLoopBackOff"
    if ended and ended.finished_at and not ended.exit_code:
        is_task = _run_seconds(ended) >= MIN_TASK_SECONDS and not (spec.ports or spec.readiness_probe)
        cause = "ContainerRepeats" if is_task else "ContainerCompletes"
    return restated(
        reported, cause, " ".join(filter(None, (f"{name} exited{code}.", reported.message, restarts)))
    )


def _run_seconds(ended: core_v1.ContainerStateTerminated) -> float:
    started_at = parse_time(ended.started_at)
    return parse_time(ended.finished_at) - started_at if started_at else 0.0


def _exited_again(container: _Container, ended: core_v1.ContainerStateTerminated, *, now: float) -> bool:
    """Return whether a container is crash looping, although it is not in CrashLoopBackOff now."""
    _, status, state, reported = container
    # The restart count also includes reboots and updates, for which the agent reports no cause.
    if not ended.finished_at or not (reported.reason or ended.reason == "OOMKilled"):
        return False
    if state.terminated:
        return bool(status.restart_count and ended.exit_code)
    run_seconds = _run_seconds(ended)
    # Many apps exit once or twice at their start, until their database is ready.
    if status.restart_count < (2 if run_seconds >= GRACE_SECONDS else 3):
        return False
    restarted_at = parse_time(state.running.started_at if state.running else ended.finished_at)
    return now - restarted_at < min(max(STABLE_SECONDS, 2 * run_seconds), MAX_STABLE_SECONDS)


def _unready_failure(
    pod: core_v1.Pod, container: _Container, *, warnings: Sequence[core_v1.Event], now: float
) -> Problem:
    """Return why a running container is not ready."""
    spec, status, state, reported = container
    run_seconds = now - parse_time(state.running.started_at if state.running else "")
    if spec in pod.spec.init_containers and spec.restart_policy != "Always":
        # Nothing depends on the readiness of a pod that runs a task.
        is_task = pod.spec.restart_policy in {"Never", "OnFailure"}
        is_late = run_seconds >= (TASK_INIT_GRACE_SECONDS if is_task else INIT_GRACE_SECONDS)
        message = f"Init container {spec.name} has not finished."
        return restated(reported, "InitContainerWaiting" if is_late else "PodStarting", message)
    results = (
        each.message
        for each in warnings
        if each.reason == "Unhealthy" and each.involved_object.field_path.endswith(f"{{{spec.name}}}")
    )
    probe = spec.readiness_probe if status.started else spec.startup_probe
    message = _port_note(spec, probe) + next(results, f"Container {spec.name} has not passed its probe.")
    # The agent restarts the container when a startup probe has used up its attempts.
    if probe is None or not status.started:
        return restated(reported, "PodStarting", message)
    is_late = run_seconds >= _allowed_seconds(probe)
    return restated(reported, "ProbeFailed" if is_late else "PodStarting", message)


def _allowed_seconds(probe: core_v1.Probe) -> float:
    return (probe.initial_delay_seconds or 0) + (probe.period_seconds or 0) + STARTUP_GRACE_SECONDS


def _port_note(container: core_v1.Container, *probes: core_v1.Probe | None) -> str:
    """Return a sentence about a probe whose port is not among the container's ports, or else ""."""
    for probe in filter(None, probes):
        action = probe.http_get or probe.tcp_socket or probe.grpc
        ports = container.ports
        if action and ports and all(action.port not in {each.container_port, each.name} for each in ports):
            declared = ", ".join(str(each.container_port) for each in ports)
            return f"The probe uses port {action.port}, but the container declares {declared}. "
    return ""
