"""
The objects of the cluster that one node may see: what kubelet, proxy and DNS read.

`node.link` fills it from the hub's deltas and keeps it on the node's disk, so that all of them go on
working while the control plane cannot be reached.
"""

from dataclasses import dataclass, field

from edgekube.api.edge.endpoints_on_demand import EndpointSample, EndpointSubscription
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.helpers.trust_bundles import TrustBundle
from edgekube.api.types import core_v1, discovery_v1, networking_v1, node_v1, storage_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.node_state.network_policy import PeerSlice


@dataclass(slots=True)
class ClusterCache:
    """One ObjectCache for each kind that a node reads."""

    pods: ObjectCache[core_v1.Pod] = field(default_factory=ObjectCache)
    """Pods bound to this node."""
    cron_pods: ObjectCache[core_v1.Pod] = field(default_factory=ObjectCache)
    """Those of CronJobs that are pinned to it (`control.cron_pods`)."""
    config_maps: ObjectCache[core_v1.ConfigMap] = field(default_factory=ObjectCache)
    secrets: ObjectCache[core_v1.Secret] = field(default_factory=ObjectCache)
    trust_bundles: ObjectCache[TrustBundle] = field(default_factory=ObjectCache)
    claims: ObjectCache[core_v1.PersistentVolumeClaim] = field(default_factory=ObjectCache)
    volumes: ObjectCache[core_v1.PersistentVolume] = field(default_factory=ObjectCache)
    """Those of this node's pods, and those whose data this node has to remove."""
    attachments: ObjectCache[storage_v1.VolumeAttachment] = field(default_factory=ObjectCache)
    """Those of this node's pods' CSI volumes."""
    csi_drivers: ObjectCache[storage_v1.CSIDriver] = field(default_factory=ObjectCache)
    resource_claims: ObjectCache[ClaimedDevices] = field(default_factory=ObjectCache)
    nodes: ObjectCache[core_v1.Node] = field(default_factory=ObjectCache)
    runtime_classes: ObjectCache[node_v1.RuntimeClass] = field(default_factory=ObjectCache)
    services: ObjectCache[core_v1.Service] = field(default_factory=ObjectCache)
    endpoint_slices: ObjectCache[discovery_v1.EndpointSlice] = field(default_factory=ObjectCache)
    endpoint_samples: ObjectCache[EndpointSample] = field(default_factory=ObjectCache)
    endpoint_subscriptions: ObjectCache[EndpointSubscription] = field(default_factory=ObjectCache)
    policies: ObjectCache[networking_v1.NetworkPolicy] = field(default_factory=ObjectCache)
    """Those that select one of this node's pods."""
    namespaces: ObjectCache[core_v1.Namespace] = field(default_factory=ObjectCache)
    """Labels of those of this node's pods, if policies ask for them."""
    peer_slices: ObjectCache[PeerSlice] = field(default_factory=ObjectCache)
    """Whom the selectors in policies mean."""
