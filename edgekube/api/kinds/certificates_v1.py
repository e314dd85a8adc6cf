"""Defines the resources of the certificates.k8s.io API group."""

from edgekube.api.resource import Resource, Scope
from edgekube.api.types import certificates_v1 as t

CERTIFICATE_SIGNING_REQUESTS = Resource(
    "certificates.k8s.io",
    "v1",
    "CertificateSigningRequest",
    "certificatesigningrequests",
    t.CertificateSigningRequest,
    scope=Scope.CLUSTER,
    short_names=("csr",),
    subresources=("status", "approval"),
)
CLUSTER_TRUST_BUNDLES = Resource(
    "certificates.k8s.io",
    "v1",
    "ClusterTrustBundle",
    "clustertrustbundles",
    t.ClusterTrustBundle,
    scope=Scope.CLUSTER,
)
POD_CERTIFICATE_REQUESTS = Resource(
    "certificates.k8s.io",
    "v1",
    "PodCertificateRequest",
    "podcertificaterequests",
    t.PodCertificateRequest,
    subresources=("status",),
)

RESOURCES = (CERTIFICATE_SIGNING_REQUESTS, CLUSTER_TRUST_BUNDLES, POD_CERTIFICATE_REQUESTS)
