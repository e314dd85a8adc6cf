"""Test the parsing of pod bandwidth annotations."""

import pytest

from edgekube.agent.kubelet.pod.sandbox import EGRESS, INGRESS, bandwidth_of
from edgekube.host.network.base import UNLIMITED, Bandwidth, NetworkError
from tests.support.pods import build_pod


def pod(*, host_network=False, **annotations):
    names = {"ingress": INGRESS, "egress": EGRESS}
    annotations = {names[k]: v for k, v in annotations.items()}
    return build_pod("a", {"containers": [], "hostNetwork": host_network}, annotations=annotations)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (pod(), UNLIMITED),
        (pod(ingress="10M"), Bandwidth(10_000_000, 0)),
        (pod(ingress="1k", egress="2.5G"), Bandwidth(1000, 2_500_000_000)),
        (pod(egress="1Mi"), Bandwidth(0, 1 << 20)),
        (pod(egress="1P", host_network=True), UNLIMITED),
    ],
)
def test_bandwidth_annotations_are_parsed_into_limits(given, expected):
    assert bandwidth_of(given) == expected


@pytest.mark.parametrize("text", ["fast", "10 M", "999", "0", "-5M", "2P"])
def test_malformed_or_out_of_range_bandwidth_is_rejected(text):
    with pytest.raises(NetworkError, match="egress-bandwidth"):
        bandwidth_of(pod(egress=text))
