"""Composition of what lets a board spend little on its link, and do without it."""

from edgekube.api.boards import LINK_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.node.kubelet import Kubelet
from edgekube.node.link import NodeLink
from edgekube.node.offline.fencing import FencePorts
from edgekube.node.offline.guard_process import start_guard
from edgekube.transport.mqtt import MqttTransport


def connect(link: NodeLink, kubelet: Kubelet, *, transport: MqttTransport, name: str) -> None:
    """Connect the parts of the node `name`, before they run."""

    def follow_metering(_old: core_v1.Node | None, node: core_v1.Node | None) -> None:
        if node is not None and node.metadata.name == name:
            transport.set_metered(metered=node.metadata.annotations.get(LINK_ANNOTATION) == "metered")

    link.serve_streams(kubelet.stream_handler)
    link.cache.nodes.subscribe(follow_metering)
    kubelet.enable_fencing(FencePorts(link.renew_pod_leases, start_guard))
