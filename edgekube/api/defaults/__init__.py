"""Sets the default values of API objects, like the SetDefaults functions in Kubernetes.

The API server calls `apply` after it normalizes an object and before it validates it. `apply` looks up the
function for the kind, which modifies the JSON dictionary in place. Applying the defaults a second time
changes nothing. Read `fill` first, because most modules use its helpers.

The values come from the SetDefaults functions in pkg/apis/{core,apps,discovery}/v1 and from the field
descriptions in the Kubernetes API reference.
"""

from collections.abc import Callable
from typing import Any

from edgekube.api.defaults import (
    admission,
    api_service,
    autoscaling,
    batch,
    config,
    custom_definition,
    deployment,
    endpoints,
    flowcontrol,
    limit_range,
    namespace,
    networking,
    node,
    pod,
    rbac,
    replica_set,
    resource_claims,
    scheduling,
    service,
    storage,
    volumes,
    workloads,
)
from edgekube.api.resource import AnyResource

_BY_KIND: dict[tuple[str, str], Callable[[dict[str, Any]], None]] = {
    ("networking.k8s.io", "IngressClass"): networking.ingress_class,
    ("networking.k8s.io", "NetworkPolicy"): networking.network_policy,
    ("storage.k8s.io", "StorageClass"): storage.storage_class,
    ("storage.k8s.io", "CSIDriver"): storage.csi_driver,
    ("resource.k8s.io", "ResourceClaim"): resource_claims.claim,
    ("resource.k8s.io", "ResourceClaimTemplate"): resource_claims.template,
    ("scheduling.k8s.io", "PriorityClass"): scheduling.priority_class,
    ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration"): admission.validating_webhooks,
    ("admissionregistration.k8s.io", "MutatingWebhookConfiguration"): admission.mutating_webhooks,
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy"): admission.validating_policy,
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding"): admission.validating_policy_binding,
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicy"): admission.mutating_policy,
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding"): admission.validating_policy_binding,
    ("apiextensions.k8s.io", "CustomResourceDefinition"): custom_definition.custom_definition,
    ("apiregistration.k8s.io", "APIService"): api_service.api_service,
    ("flowcontrol.apiserver.k8s.io", "FlowSchema"): flowcontrol.flow_schema,
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration"): flowcontrol.priority_level,
    ("", "Pod"): pod.pod,
    ("", "Service"): service.service,
    ("", "Secret"): config.secret,
    ("", "Namespace"): namespace.namespace,
    ("", "Node"): node.node,
    ("", "Endpoints"): endpoints.endpoints,
    ("", "PersistentVolume"): volumes.persistent_volume,
    ("", "PersistentVolumeClaim"): volumes.persistent_volume_claim,
    ("certificates.k8s.io", "PodCertificateRequest"): volumes.pod_certificate_request,
    ("apps", "Deployment"): deployment.deployment,
    ("apps", "ReplicaSet"): replica_set.replica_set,
    ("apps", "StatefulSet"): workloads.stateful_set,
    ("apps", "DaemonSet"): workloads.daemon_set,
    ("", "ReplicationController"): workloads.replication_controller,
    ("", "PodTemplate"): workloads.pod_template,
    ("", "LimitRange"): limit_range.limit_range,
    ("autoscaling", "HorizontalPodAutoscaler"): autoscaling.horizontal_pod_autoscaler,
    ("batch", "Job"): batch.job,
    ("batch", "CronJob"): batch.cron_job,
    ("discovery.k8s.io", "EndpointSlice"): endpoints.endpoint_slice,
    ("rbac.authorization.k8s.io", "RoleBinding"): rbac.binding,
    ("rbac.authorization.k8s.io", "ClusterRoleBinding"): rbac.binding,
}


def apply(resource: AnyResource, tree: dict[str, Any]) -> None:
    """Set the defaults of a normalized object in place."""
    if resource.custom is not None:
        resource.custom.fill(tree)
        return
    default = _BY_KIND.get((resource.group, resource.kind))
    if default:
        default(tree)
