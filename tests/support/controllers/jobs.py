"""Builders of Jobs and their pods."""

from edgekube.api.types import batch_v1, core_v1, meta_v1
from edgekube.lib.clock import format_time

NOW = 10_000.0
LABELS = {"batch.kubernetes.io/controller-uid": "u"}


def job(make, *, restart="Never", status=None, **spec):
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=LABELS),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), restart_policy=restart),
    )
    return batch_v1.Job(
        metadata=make.meta("sum"),
        spec=batch_v1.JobSpec(
            selector=meta_v1.LabelSelector(match_labels=LABELS),
            template=template,
            **{"completions": 1, **spec},
        ),
        status=status or batch_v1.JobStatus(start_time=format_time(NOW - 100)),
    )
