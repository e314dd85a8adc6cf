"""The agent's connection to the hub, which is the server component that talks to agents over MQTT.

Data flows in two directions:

- The hub sends the objects that this node needs. `link` applies them to the cluster cache, and
  `desired_state_writer` stores them on disk, so that the node can boot without a server.
- The node sends reports. `reporter` puts them into the `outbox`, and `report_sender` sends them until the
  hub confirms them.

Read `resync_state` first. It explains how the node recovers from lost messages. `link` composes the parts.
"""

from edgekube.agent.link.link import NodeLink

__all__ = ["NodeLink"]
