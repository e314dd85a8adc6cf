"""Tests the generated API types."""

import gc

from edgekube.api.types import core_v1, meta_v1


def test_api_objects_are_not_tracked_by_the_python_garbage_collector():
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="p", labels={"app": "web"}),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c"),)),
    )
    assert not any(map(gc.is_tracked, (pod, pod.metadata, pod.spec, *pod.spec.containers)))
