"""Assemble the agent's features for metered connections and offline operation."""

from functools import partial

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.app.agent.local_api.activation import serve_on_demand
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.lib.aio import Loop, keep_running
from edgekube.lib.process import single_heap
from edgekube.lib.tasks import TaskGroup
from edgekube.node.kubelet import Kubelet
from edgekube.node.link import NodeLink
from edgekube.node.offline.autonomy import Autonomy
from edgekube.node.offline.local_streams import LocalStreams
from edgekube.transport.mqtt import MqttTransport


def connect(
    link: NodeLink,
    kubelet: Kubelet,
    *,
    autonomy: Autonomy,
    name: str,
    transport: MqttTransport,
    options: AgentOptions,
) -> Loop:
    """Connect the features for offline operation and metered connections to the agent.

    Call this before the agent runs.

    Args:
        link: The node's connection to the server.
        kubelet: The kubelet. Its pods appear in the small Kubernetes API that the node serves locally, so
            that kubectl works while the node is offline.
        autonomy: The component that keeps pods working while the node is offline.
        name: The name of the node.
        transport: The MQTT transport. An annotation on the Node switches it to metered mode.
        options: The agent's options.

    Returns:
        A coroutine function that runs the background tasks of these features.
    """

    def follow_metering(_old: core_v1.Node | None, node: core_v1.Node | None) -> None:
        if node is not None and node.metadata.name == name:
            transport.set_metered(metered=node.metadata.annotations.get(CONNECTION_ANNOTATION) == "metered")

    link.cache.nodes.subscribe(follow_metering)
    streams = LocalStreams(
        link, workers=kubelet.workers, kubelet_streams=kubelet.stream_handler, events=kubelet.events
    )
    local_api = partial(
        serve_on_demand,
        name,
        streams.serve,
        credentials=AgentPaths(options.data_dir).local_credentials,
        run_dir=options.run_dir,
    )

    async def run() -> None:
        async with TaskGroup() as group:
            group.create_task(autonomy.run(kubelet.workers, kubelet.budget), name="offline")
            group.create_task(keep_running(local_api, "local-api"), name="local-api")
            group.create_task(single_heap.keep_trimmed(), name="heap")

    return run
