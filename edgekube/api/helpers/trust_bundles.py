"""ClusterTrustBundles that pods mount (KEP-3257), and the form in which nodes receive them.

The functions in this module do no I/O.
"""

from collections.abc import Iterator

import msgspec

from edgekube.api.helpers.pod_references import projected_sources
from edgekube.api.types import core_v1, meta_v1

TRUST_BUNDLES_PATH = "certificates.k8s.io/v1/clustertrustbundles"


class TrustBundle(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a ClusterTrustBundle that the server sends to a node.

    With this reduced form, the agent needs neither the certificates.k8s.io types nor a certificate parser.
    """

    metadata: meta_v1.ObjectMeta
    signer_name: str = ""
    anchors: tuple[str, ...] = ()
    """The trust anchor certificates, in PEM format."""


def bundle_projections(pod: core_v1.Pod) -> Iterator[core_v1.ClusterTrustBundleProjection]:
    """Yield the ClusterTrustBundle sources of a pod's projected volumes."""
    return (source.cluster_trust_bundle for source in projected_sources(pod) if source.cluster_trust_bundle)
