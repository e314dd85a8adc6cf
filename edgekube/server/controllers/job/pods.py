"""Builds the pods of a Job, and handles their tracking finalizer and failure counts."""

import msgspec

from edgekube.api.types import batch_v1, core_v1, meta_v1
from edgekube.lib.clock import ParseTime
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.job.indexes import COMPLETION_INDEX

TRACKING_FINALIZER = "batch.kubernetes.io/job-tracking"
"""The finalizer that keeps a finished pod until its Job has counted it (KEP-2307)."""
INDEX_FAILURE_COUNT = "batch.kubernetes.io/job-index-failure-count"
_INDEX_ENV_VAR = "JOB_COMPLETION_INDEX"
INDEXED = "Indexed"


def is_indexed(job: batch_v1.Job) -> bool:
    """Return whether a Job's `completionMode` is Indexed."""
    return job.spec.completion_mode == INDEXED


def has_backoff_limit_per_index(job: batch_v1.Job) -> bool:
    """Return whether a Job limits failures separately for each index (`backoffLimitPerIndex`)."""
    return job.spec.backoff_limit_per_index is not None


def is_tracked(pod: core_v1.Pod) -> bool:
    """Return whether a pod has the Job tracking finalizer."""
    return TRACKING_FINALIZER in pod.metadata.finalizers


def index_failure_count(pod: core_v1.Pod) -> int:
    """Return how many pods with the same completion index failed before this one."""
    text = pod.metadata.annotations.get(INDEX_FAILURE_COUNT, "")
    return int(text) if text.isdecimal() and len(text) < 10 else 0


def finished_at(pod: core_v1.Pod, parse: ParseTime) -> float:
    """Return the Unix time at which a pod's last container terminated.

    If no container has terminated, the pod's deletion, start or creation time is used instead.
    """
    finish_times = [
        parse(status.state.terminated.finished_at)
        for status in pod.status.container_statuses
        if status.state and status.state.terminated and status.state.terminated.finished_at
    ]
    if finish_times:
        return max(finish_times)
    meta = pod.metadata
    return parse(meta.deletion_timestamp or pod.status.start_time or meta.creation_timestamp)


def new_pod(job: batch_v1.Job, index: int | None, *, failures: int = 0) -> core_v1.Pod:
    """Build a pod from a Job's template.

    Args:
        job: The Job.
        index: The pod's completion index, or None if the Job is not Indexed.
        failures: The number of earlier failed pods with this index.
    """
    template = job.spec.template
    meta = template.metadata or meta_v1.ObjectMeta()
    spec = template.spec
    name = job.metadata.name
    annotations = dict(meta.annotations)
    labels = dict(meta.labels)
    prefix = f"{name}-"
    if index is not None:
        annotations[COMPLETION_INDEX] = labels[COMPLETION_INDEX] = str(index)
        prefix = f"{name}-{index}-"
        spec = msgspec.structs.replace(
            spec,
            hostname=spec.hostname or f"{name}-{index}",
            containers=tuple(map(_with_index, spec.containers)),
            init_containers=tuple(map(_with_index, spec.init_containers)),
        )
    if has_backoff_limit_per_index(job):
        annotations[INDEX_FAILURE_COUNT] = str(failures)
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=prefix,
            namespace=job.metadata.namespace,
            labels=labels,
            annotations=annotations,
            finalizers=(*meta.finalizers, TRACKING_FINALIZER),
            owner_references=(controller_reference(job),),
        ),
        spec=spec,
    )


def _with_index(container: core_v1.Container) -> core_v1.Container:
    if any(variable.name == _INDEX_ENV_VAR for variable in container.env):
        return container
    field = core_v1.ObjectFieldSelector(field_path=f"metadata.labels['{COMPLETION_INDEX}']")
    variable = core_v1.EnvVar(name=_INDEX_ENV_VAR, value_from=core_v1.EnvVarSource(field_ref=field))
    return msgspec.structs.replace(container, env=(*container.env, variable))
