"""Holds the cluster objects that one node may see.

The kubelet, the proxy and DNS read the objects here. `agent.link` fills this cache from the server's messages
and stores the objects on the node's disk. The kubelet, the proxy and DNS therefore keep working while the
control plane is unreachable.
"""

from collections.abc import Callable

from edgekube.api.edge.endpoints_on_demand import EndpointSample, EndpointSubscription
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.pod_config import C, config_of, merged
from edgekube.api.edge.pushed_images import PushedImage
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.helpers.trust_bundles import TrustBundle
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, networking_v1, node_v1, storage_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.errors import EdgekubeError
from edgekube.protocol.network_policy import PeerSlice


class NotLoaded(EdgekubeError):
    """An object is not in the node's cache, but it may exist."""


class ClusterCache:
    """The node's local copy of cluster objects, with one ObjectCache for each kind."""

    def __init__(self) -> None:
        self.errors = ObjectErrors()
        self.is_resyncing = False
        """Whether a resync has added objects, but has not yet removed those that were deleted."""
        self.pods = ObjectCache[core_v1.Pod](errors=self.errors)
        """The pods that are bound to this node."""
        self.parked_pods = ObjectCache[core_v1.Pod](errors=self.errors)
        """The pods that are stopped because another version of them runs. The kubelet fills this cache."""
        self.cron_pods = ObjectCache[core_v1.Pod](errors=self.errors)
        """The prepared pods of the CronJobs that are pinned to this node (see `api.edge.cron_pods`)."""
        self.config_maps = ObjectCache[core_v1.ConfigMap](errors=self.errors)
        self.secrets = ObjectCache[core_v1.Secret](errors=self.errors)
        self.trust_bundles = ObjectCache[TrustBundle](errors=self.errors)
        self.pushed_images = ObjectCache[PushedImage](errors=self.errors)
        self.claims = ObjectCache[core_v1.PersistentVolumeClaim](errors=self.errors)
        self.volumes = ObjectCache[core_v1.PersistentVolume](errors=self.errors)
        """The volumes of this node's pods, and the volumes whose data this node must delete."""
        self.local_volumes = ObjectCache[LocalVolume](errors=self.errors)
        """The local-path volumes that this node has a role for, or that its pods use."""
        self.attachments = ObjectCache[storage_v1.VolumeAttachment](errors=self.errors)
        """The VolumeAttachments for the CSI volumes of this node's pods."""
        self.csi_drivers = ObjectCache[storage_v1.CSIDriver](errors=self.errors)
        self.resource_claims = ObjectCache[ClaimedDevices](errors=self.errors)
        self.nodes = ObjectCache[core_v1.Node](errors=self.errors)
        self.runtime_classes = ObjectCache[node_v1.RuntimeClass](errors=self.errors)
        self.services = ObjectCache[core_v1.Service](errors=self.errors)
        self.endpoint_slices = ObjectCache[discovery_v1.EndpointSlice](errors=self.errors)
        self.endpoint_samples = ObjectCache[EndpointSample](errors=self.errors)
        self.endpoint_subscriptions = ObjectCache[EndpointSubscription](errors=self.errors)
        self.policies = ObjectCache[networking_v1.NetworkPolicy](errors=self.errors)
        """The NetworkPolicies that select a pod on this node."""
        self.namespaces = ObjectCache[core_v1.Namespace](errors=self.errors)
        """The Namespaces of this node's pods, with only their labels.

        They are sent only if a policy needs them.
        """
        self.peer_slices = ObjectCache[PeerSlice](errors=self.errors)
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

    def config_map_for(self, pod: core_v1.Pod, key: Key) -> core_v1.ConfigMap | None:
        """Return a ConfigMap as a pod must read it, or None. Raise NotLoaded if a copy is missing."""
        return _read(pod, f"ConfigMap/{key.name}", find=self.config_maps.get)

    def secret_for(self, pod: core_v1.Pod, key: Key) -> core_v1.Secret | None:
        """Return a Secret as a pod must read it, or None. Raise NotLoaded if it may still arrive."""
        return _read(pod, f"Secret/{key.name}", find=self.find_secret)


def _read(pod: core_v1.Pod, source: str, *, find: Callable[[Key], C | None]) -> C | None:
    config = config_of(pod)
    found = [find(Key(pod.metadata.namespace, name)) for name in config.names(source)]
    if source in config.copies and None in found:
        raise NotLoaded(
            f"this revision's copy of {source} is not on the node. Waiting for the server to send it"
        )
    return merged([each for each in found if each is not None])
