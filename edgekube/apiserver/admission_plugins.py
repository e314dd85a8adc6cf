"""The admission plug-ins of the API server, in their order (kube-apiserver's AllOrderedPlugins)."""

from ipaddress import IPv4Network, IPv6Network

from edgekube.api import defaults
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Normalised
from edgekube.api.scheme import Scheme
from edgekube.apiserver.admission.address_announcer import ServiceAddressAnnouncer
from edgekube.apiserver.admission.certificates import CertificateRequests, SignerStatements
from edgekube.apiserver.admission.external_ips import ServiceExternalIps
from edgekube.apiserver.admission.lifecycle import NamespaceLifecycle, ProtectedNames
from edgekube.apiserver.admission.limit_ranger import LimitRanger
from edgekube.apiserver.admission.nodes import TaintNodesByCondition
from edgekube.apiserver.admission.pod_node import PodResize, PodTopologyLabels
from edgekube.apiserver.admission.pods import DefaultTolerationSeconds, ServiceAccount
from edgekube.apiserver.admission.podsecurity.plugin import PodSecurity
from edgekube.apiserver.admission.policy.mutating import MutatingAdmissionPolicies
from edgekube.apiserver.admission.policy.validating import ValidatingAdmissionPolicies
from edgekube.apiserver.admission.priority_class import OneDefaultPriority, Priority
from edgekube.apiserver.admission.quota.plugin import ResourceQuota
from edgekube.apiserver.admission.resource_claims import ResourceClaimAccess
from edgekube.apiserver.admission.runtime_class import RuntimeClass
from edgekube.apiserver.admission.service_addresses import (
    ServiceAddressAllocation,
    ServiceAddressRegistration,
)
from edgekube.apiserver.admission.size_limits import SizeLimits
from edgekube.apiserver.admission.storage import (
    ClaimResize,
    DefaultIngressClass,
    DefaultStorageClass,
    StorageProtection,
)
from edgekube.apiserver.admission.webhook.plugin import MutatingWebhooks, Renew, ValidatingWebhooks
from edgekube.apiserver.admission.webhook_client import WebhookClient
from edgekube.apiserver.base.admission import AdmissionChain
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.base.authorization import AuthorizerChain
from edgekube.apiserver.base.codec import Codec
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.node.quota import NodeQuota
from edgekube.apiserver.node.restriction import NodeRestriction
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.rbac.escalation import EscalationCheck
from edgekube.apiserver.registry.field_manager import FieldManager
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject


def admission_chain(  # noqa: PLR0913 - what thirty plug-ins need
    storage: ObjectStorage,
    caches: WatchCaches,
    *,
    scheme: Scheme,
    codec: Codec,
    authorization: AuthorizerChain,
    rbac: RbacAuthorizer,
    addresses: ServiceAddressAllocation,
    webhooks: WebhookClient,
    meter: AdmissionMetrics,
    external_ips: tuple[IPv4Network | IPv6Network, ...],
) -> AdmissionChain:
    """Return the chain that every write passes."""
    reviewed = (scheme, caches, storage, webhooks)
    return AdmissionChain(
        (
            NamespaceLifecycle(storage),
            ProtectedNames(),
            SizeLimits(),
            EscalationCheck(rbac, authorization),
            CertificateRequests(authorization),
            SignerStatements(authorization),
            ServiceAccount(storage),
            DefaultTolerationSeconds(),
            TaintNodesByCondition(),
            RuntimeClass(storage),
            PodTopologyLabels(storage),
            PodResize(storage),
            Priority(storage),
            OneDefaultPriority(storage),
            StorageProtection(),
            DefaultStorageClass(storage),
            DefaultIngressClass(storage),
            ClaimResize(storage),
            ResourceClaimAccess(storage, authorization),
            LimitRanger(storage),
            PodSecurity(storage),
            ServiceAddressAnnouncer(),
            MutatingAdmissionPolicies(
                scheme,
                caches,
                storage,
                authorization,
                field_schema_of=FieldManager(codec.schemas).field_schema_of,
                renew=_renewal(codec),
            ),
            MutatingWebhooks(*reviewed, meter=meter, authorization=authorization, renew=_renewal(codec)),
            addresses,
            NodeRestriction(storage, lambda: addresses.ranges.others("")),
            NodeQuota(caches),
            ValidatingAdmissionPolicies(scheme, caches, storage, authorization),
            ValidatingWebhooks(*reviewed, meter=meter, authorization=authorization),
            ServiceExternalIps(external_ips),
            ServiceAddressRegistration(addresses.address_registry),
            # Last: it charges what the others made of the object.
            ResourceQuota(storage),
        ),
        meter,
    )


def _renewal(codec: Codec) -> Renew:
    """Return what makes an object that a webhook changed whole again."""

    def renew(row: AnyResource, tree: JsonObject) -> Normalised:
        found = codec.normalise(tree, row, "Ignore", [])
        defaults.apply(row, found.tree)
        return found

    return renew
