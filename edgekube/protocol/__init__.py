"""The messaging layer between the server and agents.

In Kubernetes, kubelets watch the API server over HTTP. In edgekube, agents exchange msgpack messages with the
hub (the server component that talks to agents) through an MQTT broker. Agents make only outgoing connections.

- `base` defines the interfaces, and is the module to read first. `mqtt`, `multi_broker` and `pipe` implement
  them.
- `topics` and `wire` define the topics and the messages.
- `sequence` numbers and encodes messages. `digest` and `stats_delta` make them smaller.
- `streams` and `framed_stream` carry logs, exec, attach and port-forward over the same connection.
- `coap` lets a board find a server on the LAN before it has joined the cluster.
"""
