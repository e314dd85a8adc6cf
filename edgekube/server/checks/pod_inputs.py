"""Finds mistakes in a pod's configuration and volumes that its status does not show.

The functions in this module do no I/O.
"""

import re
from base64 import b64decode
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from edgekube.api.edge.pod_config import PodConfig, config_of
from edgekube.api.helpers.pod_references import config_uses
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key, Resource
from edgekube.api.types import batch_v1, core_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.errors import suggestion
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks.cluster import Cluster
from edgekube.server.checks.intent import is_generated, is_typo
from edgekube.server.health.pod_failures import not_ready_since, workload_of


class _Reference(NamedTuple):
    resource: Resource[Any]
    name: str
    is_optional: bool = False
    keys: tuple[str, ...] = ()


def check_pod(pod: core_v1.Pod, cluster: Cluster) -> Iterator[Problem]:
    """Yield the problems of the objects that a pod uses."""
    subject = workload_of(pod)
    if _has_failing_container(pod):
        yield from _windows_scripts(pod.spec, subject, cluster=cluster, config=config_of(pod))
    if pod.status.phase not in {"Pending", "Running"}:
        return
    yield from _mount_problems(pod.spec, subject, cluster=cluster, config=config_of(pod))
    # The node reports what a pending pod lacks.
    if pod.status.phase == "Running":
        yield from _missing(pod.spec, subject, cluster=cluster, config=config_of(pod))
    if not not_ready_since(pod):
        return
    yield from _script_problems(pod.spec, subject)
    # Many apps strip the line break, so it is only a suspect if the app fails.
    if pod.status.phase == "Running":
        yield from _line_breaks(pod.spec, subject, cluster=cluster, config=config_of(pod))


def check_next_job(owner: batch_v1.CronJob, cluster: Cluster) -> Iterator[Problem]:
    """Yield the problems that the next run of a CronJob would have."""
    if (job := owner.spec.job_template.spec) and not owner.spec.suspend and not owner.status.active:
        yield from _missing(job.template.spec, subject_of(owner), cluster=cluster, config=PodConfig())


def _missing(
    spec: core_v1.PodSpec, subject: Subject, *, cluster: Cluster, config: PodConfig
) -> Iterator[Problem]:
    """Yield a problem for each missing object or key. An optional one must look like a typing error."""
    for ref in _references(spec):
        obj = cluster.input_of(ref.resource, Key(subject.namespace, ref.name), config=config)
        if obj is None:
            name = ref.name
            known = {each.metadata.name for each in cluster.within(ref.resource, subject.namespace)}
            message = f"{ref.resource.kind} {name} does not exist."
        elif ref.keys and (name := min(set(ref.keys) - _keys(obj), default="")):
            known = _keys(obj)
            message = f"{ref.resource.kind} {ref.name} has no key {name}."
        else:
            continue
        if not ref.is_optional or any(is_typo(name, each) for each in known):
            variant = "Optional" if ref.is_optional else ""
            yield Problem(
                subject=subject,
                reason="ReferenceMissing",
                message=message,
                variant=variant,
                caused_by=() if variant else (subject,),
            )


def _references(spec: core_v1.PodSpec) -> Iterator[_Reference]:
    if spec.service_account_name:
        yield _Reference(SERVICE_ACCOUNTS, spec.service_account_name)
    yield from (_Reference(SECRETS, each.name, is_optional=True) for each in spec.image_pull_secrets)
    yield from _variables(spec)
    used = _used_volumes(spec)
    for volume in spec.volumes:
        if volume.persistent_volume_claim:
            yield _Reference(PERSISTENT_VOLUME_CLAIMS, volume.persistent_volume_claim.claim_name)
        elif volume.name in used:
            yield from _files(volume)


def _config_references(spec: core_v1.PodSpec) -> Iterator[_Reference]:
    for use in config_uses(spec):
        kind, _, name = use.source.partition("/")
        yield _Reference(SECRETS if kind == "Secret" else CONFIG_MAPS, name, use.is_optional, use.keys)


def _variables(spec: core_v1.PodSpec) -> Iterator[_Reference]:
    return _config_references(core_v1.PodSpec(containers=(*spec.init_containers, *spec.containers)))


def _files(volume: core_v1.Volume) -> Iterator[_Reference]:
    references = _config_references(core_v1.PodSpec(containers=(), volumes=(volume,)))
    # The server maintains this ConfigMap.
    return (each for each in references if each.name != "kube-root-ca.crt")


def _keys(obj: core_v1.ConfigMap | core_v1.Secret) -> set[str]:
    return {*obj.data, *(obj.binary_data if isinstance(obj, core_v1.ConfigMap) else ())}


def _used_volumes(spec: core_v1.PodSpec) -> dict[str, set[str]]:
    """Return the first path component of each subPath, by the name of each volume that a container uses."""
    used: dict[str, set[str]] = {}
    for container in (*spec.init_containers, *spec.containers):
        for device in container.volume_devices:
            used.setdefault(device.name, set())
        for mount in container.volume_mounts:
            used.setdefault(mount.name, set()).add(_top(mount.sub_path))
    return used


def _top(path: str) -> str:
    return next((each for each in path.split("/") if each not in {"", ".", "..data"}), "")


def _mount_problems(
    spec: core_v1.PodSpec, subject: Subject, *, cluster: Cluster, config: PodConfig
) -> Iterator[Problem]:
    used = _used_volumes(spec)
    for volume in spec.volumes:
        if volume.persistent_volume_claim and volume.name not in used:
            name = volume.persistent_volume_claim.claim_name
            claim = cluster.of(PERSISTENT_VOLUME_CLAIMS).get(Key(subject.namespace, name))
            if claim and not is_generated(claim):
                message = f"No container mounts the volume {volume.name}, so the claim {name} gets no data."
                yield Problem(subject=subject, reason="ClaimNotMounted", message=message)
        paths = used.get(volume.name, set()) - {""}
        source = volume.secret or volume.config_map
        if not paths or not source or not (ref := next(_files(volume), None)):
            continue
        if obj := cluster.input_of(ref.resource, Key(subject.namespace, ref.name), config=config):
            original = cluster.of(ref.resource).get(Key(subject.namespace, ref.name))
            files = {_top(each.path) for each in source.items} or _keys(obj)
            for path in sorted(paths - files):
                if not (ref.is_optional or is_generated(original or obj)) or any(
                    is_typo(path, each) for each in files - paths
                ):
                    # A user who may read problems may not be allowed to read the keys of a Secret.
                    hint = "" if volume.secret else suggestion(path, sorted(files))
                    message = (
                        f"The subPath {path} is not a file of {ref.resource.kind} {ref.name}{hint or '.'}"
                    )
                    yield Problem(subject=subject, reason="SubPathMissing", message=message)


def _script_problems(spec: core_v1.PodSpec, subject: Subject) -> Iterator[Problem]:
    """Yield a problem for each command that is a file of a ConfigMap or Secret without an execute bit."""
    sources = {each.name: each.config_map or each.secret for each in spec.volumes}
    for container in (*spec.init_containers, *spec.containers):
        words = (*container.command, *container.args) if container.command else ("",)
        is_shell = words[0].endswith("sh") and words[1:2] == ("-c",)
        program = PurePosixPath(" ".join(words[2:]).strip().partition(" ")[0] if is_shell else words[0])
        mounts = (each for each in container.volume_mounts if program.is_relative_to(each.mount_path))
        mount = max(mounts, key=lambda each: len(each.mount_path), default=None)
        if mount and (source := sources.get(mount.name)):
            path = str(mount.sub_path / program.relative_to(mount.mount_path))
            mode = (
                next((each.mode for each in source.items if each.path == path), None) or source.default_mode
            )
            if mode and not mode & 0o111:
                message = f"{program} comes from the volume {mount.name}, and has the mode {mode:04o}."
                yield Problem(subject=subject, reason="ScriptNotExecutable", message=message)


def _has_failing_container(pod: core_v1.Pod) -> bool:
    statuses = (*pod.status.init_container_statuses, *pod.status.container_statuses)
    states = (
        state for each in statuses if not each.ready for state in (each.state, each.last_state) if state
    )
    return pod.status.phase != "Succeeded" and any(
        each.terminated or (each.waiting and each.waiting.reason == "RunContainerError") for each in states
    )


def _windows_scripts(
    spec: core_v1.PodSpec, subject: Subject, *, cluster: Cluster, config: PodConfig
) -> Iterator[Problem]:
    """Yield a problem for each mounted script with CRLF, which neither shells nor the kernel accept."""
    commands = [(*each.command, *each.args) for each in (*spec.init_containers, *spec.containers)]
    programs = {
        PurePosixPath(words[-1] if words[0].endswith("sh") else words[0]).name for words in commands if words
    }
    for ref in (each for volume in spec.volumes for each in _files(volume)):
        obj = cluster.input_of(ref.resource, Key(subject.namespace, ref.name), config=config)
        if obj is None:
            continue
        for key in sorted(obj.data.keys() & (ref.keys or obj.data)):
            content = b64decode(obj.data[key]) if ref.resource is SECRETS else obj.data[key].encode()
            is_script = key in programs or key.endswith(".sh") or re.match(rb"#!.{0,40}sh\b", content)
            if is_script and b"\r\n" in content:
                file = "A script" if ref.resource is SECRETS else key
                message = f"{file} in {ref.resource.kind} {ref.name} has CRLF line ends."
                yield Problem(subject=subject, reason="ScriptHasWindowsLineEnds", message=message)


def _line_breaks(
    spec: core_v1.PodSpec, subject: Subject, *, cluster: Cluster, config: PodConfig
) -> Iterator[Problem]:
    for ref in _variables(spec):
        if ref.resource is SECRETS and (
            secret := cluster.input_of(SECRETS, Key(subject.namespace, ref.name), config=config)
        ):
            values = (
                b64decode(value) for key, value in secret.data.items() if key in ref.keys or not ref.keys
            )
            if any(each.endswith(b"\n") and each.count(b"\n") == 1 for each in values):
                message = (
                    f"The pod is not ready, and a variable from Secret {ref.name} ends with a line break."
                )
                yield Problem(subject=subject, reason="SecretHasLineBreak", message=message)
