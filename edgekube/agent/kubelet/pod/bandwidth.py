"""Reads a pod's bandwidth limits from its annotations.

The annotations are kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth.
"""

from edgekube.api import quantity
from edgekube.api.types import core_v1
from edgekube.host.network.base import Bandwidth, NetworkError

INGRESS = "kubernetes.io/ingress-bandwidth"
EGRESS = "kubernetes.io/egress-bandwidth"
MIN_BITS_PER_SECOND = 1000
MAX_BITS_PER_SECOND = 10**15
"""The highest accepted limit. Both bounds come from Kubernetes' pkg/util/bandwidth."""


def bandwidth_of(pod: core_v1.Pod) -> Bandwidth:
    """Return the pod's ingress and egress bandwidth limits.

    Raises:
        NetworkError: An annotation is malformed or out of range.
    """
    return Bandwidth(_rate(pod, INGRESS), _rate(pod, EGRESS))


def _rate(pod: core_v1.Pod, name: str) -> int:
    text = pod.metadata.annotations.get(name, "")
    # A pod on the host network has no interface of its own to limit.
    if not text or pod.spec.host_network:
        return 0
    try:
        rate = quantity.value(text)
    except quantity.InvalidQuantity as error:
        raise NetworkError(
            f"annotation {name}: {text!r} is not a valid quantity of bits per second"
        ) from error
    if not MIN_BITS_PER_SECOND <= rate <= MAX_BITS_PER_SECOND:
        raise NetworkError(
            f"annotation {name}: {text} is out of range. Use a value from 1k to 1P bits per second"
        )
    return rate
