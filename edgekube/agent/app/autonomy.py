"""Assemble the agent's features for metered connections and offline operation."""

from functools import partial

from edgekube.agent.app.local_api.activation import serve_on_demand
from edgekube.agent.kubelet.kubelet import Kubelet
from edgekube.agent.kubelet.offline.local_streams import LocalStreams
from edgekube.agent.link import NodeLink
from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.lib.aio import Loop
from edgekube.protocol.mqtt import MqttTransport


def follow_metering(link: NodeLink, transport: MqttTransport, *, name: str) -> None:
    """Switch the transport to metered mode whenever an annotation on the Node `name` requests it."""

    def node_changed(_old: core_v1.Node | None, node: core_v1.Node | None) -> None:
        if node is not None and node.metadata.name == name:
            transport.set_metered(metered=node.metadata.annotations.get(CONNECTION_ANNOTATION) == "metered")

    link.cache.nodes.subscribe(node_changed)


def local_api(link: NodeLink, kubelet: Kubelet, *, name: str, options: AgentOptions) -> Loop:
    """Return the loop that serves a small Kubernetes API, so that kubectl works while the node is offline."""
    streams = LocalStreams(
        link, workers=kubelet.workers, kubelet_streams=kubelet.stream_handler, events=kubelet.events
    )
    return partial(
        serve_on_demand,
        name,
        streams.serve,
        credentials=AgentPaths(options.data_dir).local_credentials,
        run_dir=options.run_dir,
    )
