"""The generated types."""

import gc

from edgekube.api.types import core_v1, meta_v1


def test_the_cycle_collector_need_not_look_at_objects():
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="p", labels={"app": "web"}),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c"),)),
    )
    assert not any(map(gc.is_tracked, (pod, pod.metadata, pod.spec, *pod.spec.containers)))
