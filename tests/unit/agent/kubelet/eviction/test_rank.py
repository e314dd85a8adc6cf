"""Tests which evictions count against the evicted pod."""

from edgekube.agent.kubelet.eviction.plan import Observation
from edgekube.agent.kubelet.eviction.rank import ContainerUsage, PodUsage, message
from edgekube.config.eviction_settings import EvictionSettings
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.tables import cases

MI = 1 << 20
CLAIM = {"persistentVolumeClaim": {"claimName": "data"}}
HOST_PATH = {"hostPath": {"path": "/data"}}


@cases(
    "signal, used, missing, source, is_read_only, is_cleared",
    {
        "disk would be low without it": ("nodefs.available", 30, 40, {}, False, True),
        "uses next to nothing": ("nodefs.available", 2, 1, {}, False, True),
        "filled the disk": ("nodefs.available", 40, 30, {}, False, False),
        "may have filled its claim": ("nodefs.available", 0, 40, CLAIM, False, False),
        "may have filled a host path": ("nodefs.available", 0, 40, HOST_PATH, False, False),
        "only reads a host path": ("nodefs.available", 0, 40, HOST_PATH, True, True),
        "memory": ("memory.available", 0, 40, {}, False, False),
    },
)
def test_message_clears_only_a_pod_that_cannot_have_filled_the_disk(
    signal, used, missing, source, is_read_only, is_cleared
):
    mount = {"name": "data", "mountPath": "/data", "readOnly": is_read_only}
    pod = make_pod(
        {"containers": [{"name": "main", "volumeMounts": [mount]}], "volumes": [{"name": "data", **source}]}
    )
    threshold = next(each for each in EvictionSettings().thresholds() if each.signal == signal)
    capacity = 32_000 * MI
    observation = Observation(threshold.amount.of(capacity) - missing * MI, capacity)
    text = message(threshold, observation, PodUsage(pod, {"main": ContainerUsage(disk=used * MI)}))
    assert text.endswith("The pod did not fill the disk. ") == is_cleared
