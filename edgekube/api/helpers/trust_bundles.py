"""ClusterTrustBundles that pods mount (KEP-3257), and what a node is told of one. Pure."""

from collections.abc import Iterator

import msgspec

from edgekube.api.helpers.pod_references import projected_sources
from edgekube.api.types import core_v1, meta_v1

TRUST_BUNDLES_PATH = "certificates.k8s.io/v1/clustertrustbundles"


class TrustBundle(msgspec.Struct, frozen=True, kw_only=True):
    """A ClusterTrustBundle as a node gets it, which thus does without that group's types, and reads no certificates."""

    metadata: meta_v1.ObjectMeta
    signer_name: str = ""
    anchors: tuple[str, ...] = ()
    """PEM."""


def bundle_projections(pod: core_v1.Pod) -> Iterator[core_v1.ClusterTrustBundleProjection]:
    """Yield the sources of a pod's volumes that are bundles."""
    return (source.cluster_trust_bundle for source in projected_sources(pod) if source.cluster_trust_bundle)
