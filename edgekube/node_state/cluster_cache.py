"""Holds the cluster objects that one node may see.

The kubelet, the proxy and DNS read the objects here. `node.link` fills this cache from the server's messages
and stores the objects on the node's disk. The kubelet, the proxy and DNS therefore keep working while the
control plane is unreachable.
"""

from dataclasses import dataclass, field

from edgekube.api.edge.endpoints_on_demand import EndpointSample, EndpointSubscription
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.helpers.trust_bundles import TrustBundle
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, networking_v1, node_v1, storage_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.errors import EdgekubeError
from edgekube.node_state.network_policy import PeerSlice


class NotLoaded(EdgekubeError):
    """An object is not in the node's cache, but it may exist."""


@dataclass(slots=True)
class ClusterCache:
    """The node's local copy of cluster objects, with one ObjectCache for each kind."""

    pods: ObjectCache[core_v1.Pod] = field(default_factory=ObjectCache)
    """The pods that are bound to this node."""
    cron_pods: ObjectCache[core_v1.Pod] = field(default_factory=ObjectCache)
    """The prepared pods of the CronJobs that are pinned to this node (see `api.edge.cron_pods`)."""
    config_maps: ObjectCache[core_v1.ConfigMap] = field(default_factory=ObjectCache)
    secrets: ObjectCache[core_v1.Secret] = field(default_factory=ObjectCache)
    trust_bundles: ObjectCache[TrustBundle] = field(default_factory=ObjectCache)
    claims: ObjectCache[core_v1.PersistentVolumeClaim] = field(default_factory=ObjectCache)
    volumes: ObjectCache[core_v1.PersistentVolume] = field(default_factory=ObjectCache)
    """The volumes of this node's pods, and the volumes whose data this node must delete."""
    attachments: ObjectCache[storage_v1.VolumeAttachment] = field(default_factory=ObjectCache)
    """The VolumeAttachments for the CSI volumes of this node's pods."""
    csi_drivers: ObjectCache[storage_v1.CSIDriver] = field(default_factory=ObjectCache)
    resource_claims: ObjectCache[ClaimedDevices] = field(default_factory=ObjectCache)
    nodes: ObjectCache[core_v1.Node] = field(default_factory=ObjectCache)
    runtime_classes: ObjectCache[node_v1.RuntimeClass] = field(default_factory=ObjectCache)
    services: ObjectCache[core_v1.Service] = field(default_factory=ObjectCache)
    endpoint_slices: ObjectCache[discovery_v1.EndpointSlice] = field(default_factory=ObjectCache)
    endpoint_samples: ObjectCache[EndpointSample] = field(default_factory=ObjectCache)
    endpoint_subscriptions: ObjectCache[EndpointSubscription] = field(default_factory=ObjectCache)
    policies: ObjectCache[networking_v1.NetworkPolicy] = field(default_factory=ObjectCache)
    """The NetworkPolicies that select a pod on this node."""
    namespaces: ObjectCache[core_v1.Namespace] = field(default_factory=ObjectCache)
    """The Namespaces of this node's pods, with only their labels.

    They are sent only if a policy needs them.
    """
    peer_slices: ObjectCache[PeerSlice] = field(default_factory=ObjectCache)
    """The addresses of the pods that the peer selectors of the policies match."""

    def find_secret(self, key: Key) -> core_v1.Secret | None:
        """Return a Secret, or None if it does not exist.

        Raises:
            NotLoaded: The node has lost stored Secrets, and this may be one of them. A pod must not start
                without it, even if its reference is optional.
        """
        secret = self.secrets.get(key)
        if secret is None and not self.secrets.synced.is_set():
            raise NotLoaded(f'secret "{key.name}" is not on the node. Waiting for the server to send it')
        return secret
