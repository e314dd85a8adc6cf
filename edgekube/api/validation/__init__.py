"""Validates API objects with the same rules and messages as Kubernetes.

The API server normalizes an object and applies its defaults, and then passes it to `create`, `update` or
`validate_subresource` in this module. These functions look up the rules for the kind and return a list of
causes, which is empty if the object is valid. If a kind has no rules of its own, only its metadata is
validated.

The rules are in the subpackages, grouped by topic. Each rule takes the object as a JSON dictionary (`tree`)
and adds the problems that it finds to a `FieldErrors`. Read this module first, and then `common.metadata`.

The rules follow pkg/apis/*/validation and apimachinery in Kubernetes.
"""

from collections.abc import Callable, Sequence

from edgekube.api.errors import Cause
from edgekube.api.field_errors import FieldErrors, new_causes
from edgekube.api.resource import WRITABLE_METADATA, AnyResource
from edgekube.api.validation.certificates import certificate_request, pod_certificate, trust_bundle
from edgekube.api.validation.cluster import (
    config,
    events,
    flowcontrol,
    lease,
    local_volume,
    namespace,
    node,
    priority_class,
    pushed_image,
    quota,
    rbac,
    runtime_class,
    storage_migration,
)
from edgekube.api.validation.common import conditions, edge_annotations, metadata, size_limits
from edgekube.api.validation.devices import claims as devices
from edgekube.api.validation.devices import resource_slice
from edgekube.api.validation.extensions import admission_policy, api_service, custom_definition, webhooks
from edgekube.api.validation.networking import endpoints, ingress, network_policy, service, service_cidrs
from edgekube.api.validation.pods import (
    attachments,
    persistent_volumes,
    pod,
    pod_annotations,
    pod_resize,
    pod_status,
    pod_update,
)
from edgekube.api.validation.storage import claims, csi
from edgekube.api.validation.storage import classes as storage
from edgekube.api.validation.workloads import (
    autoscaler,
    controller_revision,
    daemon_set,
    deployment,
    disruption_budget,
    job,
    job_status,
    replica_set,
    replication_controller,
    rollouts,
    stateful_set,
    workload,
)
from edgekube.lib.json_types import JsonObject

_Create = Callable[[JsonObject, FieldErrors], None]
_Update = Callable[[JsonObject, JsonObject, FieldErrors], None]

_CREATE: dict[tuple[str, str], _Create] = {
    ("networking.k8s.io", "Ingress"): ingress.ingress,
    ("networking.k8s.io", "IngressClass"): ingress.ingress_class,
    ("networking.k8s.io", "NetworkPolicy"): network_policy.network_policy,
    ("networking.k8s.io", "ServiceCIDR"): service_cidrs.service_cidr,
    ("networking.k8s.io", "IPAddress"): service_cidrs.ip_address,
    ("storage.k8s.io", "StorageClass"): storage.storage_class,
    ("storage.k8s.io", "VolumeAttributesClass"): storage.volume_attributes_class,
    ("storage.k8s.io", "VolumeAttachment"): attachments.volume_attachment,
    ("storage.k8s.io", "CSIDriver"): csi.csi_driver,
    ("storage.k8s.io", "CSINode"): csi.csi_node,
    ("storage.k8s.io", "CSIStorageCapacity"): csi.csi_storage_capacity,
    ("scheduling.k8s.io", "PriorityClass"): priority_class.priority_class,
    ("node.k8s.io", "RuntimeClass"): runtime_class.runtime_class,
    ("resource.k8s.io", "DeviceClass"): devices.device_class,
    ("resource.k8s.io", "ResourceClaim"): devices.claim,
    ("resource.k8s.io", "ResourceClaimTemplate"): devices.template,
    ("resource.k8s.io", "ResourceSlice"): resource_slice.resource_slice,
    ("resource.k8s.io", "DeviceTaintRule"): resource_slice.taint_rule,
    ("certificates.k8s.io", "CertificateSigningRequest"): certificate_request.certificate_request,
    ("certificates.k8s.io", "ClusterTrustBundle"): trust_bundle.trust_bundle,
    ("certificates.k8s.io", "PodCertificateRequest"): pod_certificate.request,
    ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration"): webhooks.validating,
    ("admissionregistration.k8s.io", "MutatingWebhookConfiguration"): webhooks.mutating,
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy"): admission_policy.policy,
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding"): admission_policy.binding,
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicy"): admission_policy.mutating_policy,
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding"): admission_policy.mutating_binding,
    ("apiextensions.k8s.io", "CustomResourceDefinition"): custom_definition.custom_definition,
    ("storagemigration.k8s.io", "StorageVersionMigration"): storage_migration.migration,
    ("apiregistration.k8s.io", "APIService"): api_service.api_service,
    ("flowcontrol.apiserver.k8s.io", "FlowSchema"): flowcontrol.flow_schema,
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration"): flowcontrol.priority_level,
    ("", "Pod"): pod.pod,
    ("edgekube.io", "LocalVolume"): local_volume.local_volume,
    ("edgekube.io", "PushedImage"): pushed_image.pushed_image,
    ("", "Service"): service.service,
    ("", "ConfigMap"): config.config_map,
    ("", "Secret"): config.secret,
    ("", "Namespace"): namespace.namespace,
    ("", "Node"): node.node,
    ("", "Endpoints"): endpoints.endpoints,
    ("", "Event"): events.event,
    ("", "PersistentVolume"): persistent_volumes.volume,
    ("", "PersistentVolumeClaim"): claims.claim,
    ("apps", "Deployment"): deployment.deployment,
    ("apps", "ReplicaSet"): replica_set.replica_set,
    ("apps", "StatefulSet"): stateful_set.stateful_set,
    ("apps", "DaemonSet"): daemon_set.daemon_set,
    ("apps", "ControllerRevision"): controller_revision.controller_revision,
    ("edgekube.io", "RolloutPolicy"): rollouts.rollout_policy,
    ("edgekube.io", "StagedRollout"): rollouts.staged_rollout,
    ("batch", "Job"): job.job,
    ("batch", "CronJob"): job.cron_job,
    ("autoscaling", "HorizontalPodAutoscaler"): autoscaler.autoscaler,
    ("policy", "PodDisruptionBudget"): disruption_budget.disruption_budget,
    ("", "ReplicationController"): replication_controller.replication_controller,
    ("", "PodTemplate"): replication_controller.pod_template,
    ("", "ResourceQuota"): quota.resource_quota,
    ("", "LimitRange"): quota.limit_range,
    ("discovery.k8s.io", "EndpointSlice"): endpoints.endpoint_slice,
    ("coordination.k8s.io", "Lease"): lease.lease,
    ("rbac.authorization.k8s.io", "Role"): rbac.role,
    ("rbac.authorization.k8s.io", "ClusterRole"): rbac.cluster_role,
    ("rbac.authorization.k8s.io", "RoleBinding"): rbac.role_binding,
    ("rbac.authorization.k8s.io", "ClusterRoleBinding"): rbac.cluster_role_binding,
}
_ONLY_ON_CREATE: dict[tuple[str, str], _Create] = {
    ("", "Pod"): pod.new_pod,
    ("networking.k8s.io", "Ingress"): ingress.new_ingress,
}
_UPDATE: dict[tuple[str, str], _Update] = {
    ("networking.k8s.io", "IngressClass"): ingress.ingress_class_update,
    ("networking.k8s.io", "ServiceCIDR"): service_cidrs.service_cidr_update,
    ("networking.k8s.io", "IPAddress"): service_cidrs.ip_address_update,
    ("storage.k8s.io", "StorageClass"): storage.storage_class_update,
    ("storage.k8s.io", "VolumeAttributesClass"): storage.volume_attributes_class_update,
    ("storage.k8s.io", "VolumeAttachment"): attachments.update,
    ("storage.k8s.io", "CSIDriver"): csi.csi_driver_update,
    ("storage.k8s.io", "CSINode"): csi.csi_node_update,
    ("storage.k8s.io", "CSIStorageCapacity"): csi.csi_storage_capacity_update,
    ("apiextensions.k8s.io", "CustomResourceDefinition"): custom_definition.update,
    ("scheduling.k8s.io", "PriorityClass"): priority_class.update,
    ("storagemigration.k8s.io", "StorageVersionMigration"): storage_migration.update,
    ("node.k8s.io", "RuntimeClass"): runtime_class.update,
    ("resource.k8s.io", "ResourceClaim"): devices.spec_unchanged,
    ("resource.k8s.io", "ResourceClaimTemplate"): devices.spec_unchanged,
    ("resource.k8s.io", "ResourceSlice"): resource_slice.update,
    ("certificates.k8s.io", "CertificateSigningRequest"): certificate_request.update,
    ("certificates.k8s.io", "ClusterTrustBundle"): trust_bundle.update,
    ("certificates.k8s.io", "PodCertificateRequest"): pod_certificate.update,
    ("", "Pod"): pod_update.pod,
    ("", "Service"): service.update,
    ("", "ConfigMap"): config.config_map_update,
    ("", "Secret"): config.secret_update,
    ("", "Node"): node.update,
    ("", "PersistentVolume"): persistent_volumes.volume_update,
    ("", "PersistentVolumeClaim"): claims.update,
    ("apps", "Deployment"): workload.update,
    ("apps", "ReplicaSet"): workload.update,
    ("apps", "StatefulSet"): stateful_set.update,
    ("apps", "DaemonSet"): workload.update,
    ("apps", "ControllerRevision"): controller_revision.update,
    ("batch", "Job"): job.update,
    ("", "ResourceQuota"): quota.resource_quota_update,
    ("discovery.k8s.io", "EndpointSlice"): endpoints.endpoint_slice_update,
    ("rbac.authorization.k8s.io", "RoleBinding"): rbac.binding_update,
    ("rbac.authorization.k8s.io", "ClusterRoleBinding"): rbac.binding_update,
}
_KINDS_WITH_REPLICA_COUNTS = (
    ("apps", "Deployment"),
    ("apps", "ReplicaSet"),
    ("apps", "StatefulSet"),
    ("apps", "DaemonSet"),
    ("", "ReplicationController"),
)
_UPDATE_OF_SUBRESOURCE: dict[tuple[str, str, str], _Update] = {
    ("networking.k8s.io", "Ingress", "status"): ingress.status,
    ("certificates.k8s.io", "CertificateSigningRequest", "status"): certificate_request.status,
    ("certificates.k8s.io", "CertificateSigningRequest", "approval"): certificate_request.approval,
    ("certificates.k8s.io", "PodCertificateRequest", "status"): pod_certificate.status,
    ("apiregistration.k8s.io", "APIService", "status"): api_service.status,
    ("resource.k8s.io", "ResourceClaim", "status"): devices.claim_status,
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", "status"): conditions.keyed,
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", "status"): conditions.keyed,
    ("storagemigration.k8s.io", "StorageVersionMigration", "status"): storage_migration.status,
    ("storage.k8s.io", "VolumeAttachment", "status"): attachments.status,
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", "status"): admission_policy.status,
    ("apiextensions.k8s.io", "CustomResourceDefinition", "status"): custom_definition.status,
    ("autoscaling", "HorizontalPodAutoscaler", "status"): autoscaler.status,
    ("resource.k8s.io", "DeviceTaintRule", "status"): conditions.of_status,
    ("edgekube.io", "StagedRollout", "status"): rollouts.status,
    ("batch", "Job", "status"): job_status.status,
    ("policy", "PodDisruptionBudget", "status"): disruption_budget.status,
    ("", "Namespace", "finalize"): namespace.finalize,
    ("", "Namespace", "status"): namespace.status,
    ("", "PersistentVolumeClaim", "status"): claims.status,
    ("", "ResourceQuota", "status"): quota.resource_quota_status,
    ("", "Node", "status"): node.status,
    ("", "Service", "status"): service.status,
    ("", "Pod", "ephemeralcontainers"): pod_update.ephemeral_containers,
    ("", "Pod", "resize"): pod_resize.resize,
    ("", "Pod", "status"): pod_status.pod_status,
    **{(group, kind, "status"): workload.counts for group, kind in _KINDS_WITH_REPLICA_COUNTS},
}


_CREATE_IN_VERSION: dict[tuple[str, str], _Create] = {("events.k8s.io/v1", "Event"): events.new_event}
"""Rules that apply only to objects that are created through a specific API version."""


def create_as(resource: AnyResource, tree: JsonObject) -> list[Cause]:
    """Validate a new object with the rules that are specific to the request's API version."""
    errors = FieldErrors()
    rules = _CREATE_IN_VERSION.get((resource.api_version, resource.kind))
    if rules:
        rules(tree, errors)
    return errors.causes


def update_as(api_version: str, tree: JsonObject, old: JsonObject) -> list[Cause]:
    """Validate an update with the rules that are specific to the request's API version.

    Args:
        api_version: The API version of the request, such as "events.k8s.io/v1".
        tree: The updated object, converted to the storage version.
        old: The stored object, in the storage version.
    """
    errors = FieldErrors()
    if api_version == "events.k8s.io/v1":
        events.update(tree, old, errors)
    return errors.causes


def create(resource: AnyResource, tree: JsonObject) -> list[Cause]:
    """Validate a new object and return its errors."""
    errors = FieldErrors()
    metadata.create(resource, tree.get("metadata", {}), errors)
    if resource.custom is not None:
        return [*errors.causes, *resource.custom.check(tree)]
    rules = _CREATE.get((resource.group, resource.kind))
    if rules:
        rules(tree, errors)
    if rules := _ONLY_ON_CREATE.get((resource.group, resource.kind)):
        rules(tree, errors)
    return errors.causes


def validate_subresource(
    resource: AnyResource, tree: JsonObject, old: JsonObject, subresource: str
) -> Sequence[Cause]:
    """Validate a write to a subresource and return its errors.

    Most subresources have no rules, so this is cheap unless the write also changes the metadata.

    Args:
        tree: The whole object after the write.
        old: The stored object.
        subresource: The name of the subresource, such as "status".
    """
    meta = tree.get("metadata", {})
    before = old.get("metadata", {})
    # Changed metadata must be validated. Invalid metadata would make all later updates fail, and a different
    # namespace would change the object's key in every cache.
    if any(meta.get(field) != before.get(field) for field in ("namespace", *WRITABLE_METADATA)):
        # Admission normally enforces the size limits, but it does not run for status updates.
        large = resource.custom is None and size_limits.oversized(resource.kind, tree, old=old)
        return [large] if large else update(resource, tree, old, subresource=subresource)
    if resource.custom is not None:
        return resource.custom.check(tree, old, subresource=subresource)
    return _new_subresource_errors(resource, tree, old, subresource)


def _new_subresource_errors(
    resource: AnyResource, tree: JsonObject, old: JsonObject, subresource: str
) -> list[Cause]:
    """Validate a write to a subresource, ignoring errors that the stored object already has."""
    errors = FieldErrors()
    if rules := _UPDATE_OF_SUBRESOURCE.get((resource.group, resource.kind, subresource)):
        rules(tree, old, errors)
        if errors.causes:
            rules(old, old, before := FieldErrors())
            return new_causes(errors.causes, before.causes)
    return errors.causes


def update(resource: AnyResource, tree: JsonObject, old: JsonObject, *, subresource: str = "") -> list[Cause]:
    """Validate an update and return its errors.

    Args:
        tree: The updated object.
        old: The stored object.
        subresource: The subresource that is written, such as "status", or "" for the main resource. A
            subresource changes only a part of the object, so its own rules run instead of those of the main
            resource. For example, `ephemeralcontainers` of a Pod has its own rules.
    """
    errors = FieldErrors()
    metadata.update(resource, tree.get("metadata", {}), old.get("metadata", {}), errors=errors)
    if resource.custom is not None:
        return [*errors.causes, *resource.custom.check(tree, old, subresource=subresource)]
    if resource.kind == "Pod":
        pod_annotations.unchanged(tree, old, errors)
        edge_annotations.offline_policy_update(tree, old, errors)
    if subresource:
        return errors.causes + _new_subresource_errors(resource, tree, old, subresource)
    key = (resource.group, resource.kind)
    if key in _UPDATE:
        _UPDATE[key](tree, old, errors)
    if key in _CREATE and not errors.causes:
        _CREATE[key](tree, errors)
        if errors.causes:
            # Validation ratcheting (KEP-5073): an object that was stored before a rule was added must still
            # be able to be updated and deleted.
            return new_causes(errors.causes, create(resource, old))
    return errors.causes
