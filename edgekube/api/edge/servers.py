"""Names the object from which nodes learn the addresses of all servers."""

from edgekube.api.resource import Key

SERVERS_SLICE = Key("default", "kubernetes-servers")
"""The EndpointSlice that lists all servers of a multi-server cluster. Nodes keep a copy on disk."""
BROKER_PORT_NAME = "mqtts"
