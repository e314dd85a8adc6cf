"""Lists the admission plugins in the order in which they run (AllOrderedPlugins in kube-apiserver)."""

from ipaddress import IPv4Network, IPv6Network

from edgekube.api import defaults
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Normalized
from edgekube.api.scheme import Scheme
from edgekube.apiserver.admission.address_announcer import ServiceAddressAnnouncer
from edgekube.apiserver.admission.certificates import CertificateRequests, SignerAuthorization
from edgekube.apiserver.admission.confined_services import ConfinedServices
from edgekube.apiserver.admission.console_devices import ConsoleDevices
from edgekube.apiserver.admission.external_cloud import BoardDeletion, CloudNodeFields
from edgekube.apiserver.admission.external_ips import ServiceExternalIps
from edgekube.apiserver.admission.finalizers import ProtectedFinalizers
from edgekube.apiserver.admission.host_changes import HostChangeAccess
from edgekube.apiserver.admission.image_repositories import ImageRepositories
from edgekube.apiserver.admission.ingress_hosts import IngressHostRanks
from edgekube.apiserver.admission.lifecycle import NamespaceLifecycle, ProtectedNames
from edgekube.apiserver.admission.limit_ranger import LimitRanger
from edgekube.apiserver.admission.namespace_access import NamespaceAccess
from edgekube.apiserver.admission.node_taints import TaintNodesByCondition
from edgekube.apiserver.admission.node_volumes import StrandedVolumesWarning
from edgekube.apiserver.admission.pod_node import PodResize, PodTopologyLabels
from edgekube.apiserver.admission.pod_rollouts import PodUpdateAnnotations
from edgekube.apiserver.admission.pods import DefaultTolerationSeconds, ServiceAccount
from edgekube.apiserver.admission.podsecurity.plugin import PodSecurity
from edgekube.apiserver.admission.policy.mutating import MutatingAdmissionPolicies
from edgekube.apiserver.admission.policy.validating import ValidatingAdmissionPolicies
from edgekube.apiserver.admission.priority_class import CriticalPods, OneDefaultPriority, Priority
from edgekube.apiserver.admission.protected_volumes import ProtectedVolumeWarning
from edgekube.apiserver.admission.pushed_names import PushedImageNames
from edgekube.apiserver.admission.quarantine import QuarantinedRestrictions
from edgekube.apiserver.admission.quota.plugin import ResourceQuota
from edgekube.apiserver.admission.resource_claims import ResourceClaimAccess
from edgekube.apiserver.admission.runtime_class import RuntimeClass
from edgekube.apiserver.admission.service_addresses import (
    ServiceAddressAllocation,
    ServiceAddressRegistration,
)
from edgekube.apiserver.admission.size_limits import SizeLimits
from edgekube.apiserver.admission.staged_workloads import SiteChangeWarning, StagedWorkloadWarning
from edgekube.apiserver.admission.storage import (
    ClaimResize,
    DefaultIngressClass,
    DefaultStorageClass,
    StorageProtection,
)
from edgekube.apiserver.admission.undone_images import UndoneImageWarning
from edgekube.apiserver.admission.webhook.plugin import MutatingWebhooks, Normalizer, ValidatingWebhooks
from edgekube.apiserver.admission.webhook_client import WebhookClient
from edgekube.apiserver.base.admission import AdmissionChain
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.base.codec import Codec
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.node.quota import NodeQuota
from edgekube.apiserver.node.restriction import MirrorPodLabels, NodeRestriction
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.rbac.escalation import EscalationCheck
from edgekube.apiserver.registry.field_manager import FieldManager
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.lib.json_types import JsonObject


def admission_chain(  # noqa: PLR0913 - the dependencies of all plugins
    storage: ObjectStorage,
    caches: WatchCaches,
    *,
    scheme: Scheme,
    versions: VersionRegistry,
    codec: Codec,
    authorization: AuthorizerChain,
    rbac: RbacAuthorizer,
    addresses: ServiceAddressAllocation,
    webhooks: WebhookClient,
    meter: AdmissionMetrics,
    external_ips: tuple[IPv4Network | IPv6Network, ...],
    pod_security: PodSecurity,
    external_cloud: bool,
) -> AdmissionChain:
    """Build the admission chain that runs on every write.

    Args:
        addresses: The plugin that allocates cluster IPs and node ports.
        meter: The metrics that record admission latency and rejections.
        external_ips: The CIDRs that the externalIPs of a Service must be in.
        pod_security: The plugin that enforces the Pod Security Standards.
        external_cloud: Whether a vendor's cloud controller manager runs in the cluster.
    """
    webhook_dependencies = (versions, caches, storage, webhooks)
    return AdmissionChain(
        (
            NamespaceLifecycle(storage),
            ProtectedNames(),
            SizeLimits(),
            EscalationCheck(rbac, authorization),
            CertificateRequests(authorization),
            SignerAuthorization(authorization),
            ServiceAccount(storage),
            DefaultTolerationSeconds(),
            TaintNodesByCondition(),
            BoardDeletion(storage, external_cloud=external_cloud),
            *((CloudNodeFields(),) if external_cloud else ()),
            RuntimeClass(storage),
            MirrorPodLabels(),
            PodTopologyLabels(storage),
            PodResize(storage),
            Priority(storage),
            OneDefaultPriority(storage),
            StorageProtection(),
            DefaultStorageClass(storage),
            DefaultIngressClass(storage),
            IngressHostRanks(storage),
            ClaimResize(storage),
            StrandedVolumesWarning(storage),
            ProtectedVolumeWarning(storage),
            StagedWorkloadWarning(),
            SiteChangeWarning(storage),
            UndoneImageWarning(storage),
            ResourceClaimAccess(storage, authorization),
            LimitRanger(storage),
            pod_security,
            NamespaceAccess(storage, pod_security, rbac=rbac, authorization=authorization),
            CriticalPods(storage, pod_security),
            ConsoleDevices(storage, pod_security),
            ProtectedFinalizers(authorization),
            ImageRepositories(storage, authorization),
            ServiceAddressAnnouncer(),
            ConfinedServices(storage, pod_security),
            MutatingAdmissionPolicies(
                scheme,
                caches,
                storage,
                authorization,
                versions=versions,
                field_schema_of=FieldManager(codec.schemas).field_schema_of,
                renew=_normalizer(codec),
            ),
            MutatingWebhooks(
                *webhook_dependencies, meter=meter, authorization=authorization, renew=_normalizer(codec)
            ),
            addresses,
            NodeRestriction(storage, lambda: addresses.ranges.others("")),
            NodeQuota(caches),
            PodUpdateAnnotations(authorization),
            PushedImageNames(storage, authorization),
            HostChangeAccess(authorization),
            QuarantinedRestrictions(caches),
            ValidatingAdmissionPolicies(scheme, caches, storage, authorization, versions=versions),
            ValidatingWebhooks(*webhook_dependencies, meter=meter, authorization=authorization),
            ServiceExternalIps(external_ips),
            ServiceAddressRegistration(addresses.address_registry),
            # Quota runs last, because it charges for the object as the other plugins left it.
            ResourceQuota(storage),
        ),
        meter,
    )


def _normalizer(codec: Codec) -> Normalizer:
    """Return a function that normalizes and defaults an object again after a webhook changed it."""

    def renew(resource: AnyResource, tree: JsonObject) -> Normalized:
        normalized = codec.normalize(tree, resource, "Ignore", [])
        defaults.apply(resource, normalized.tree)
        return normalized

    return renew
