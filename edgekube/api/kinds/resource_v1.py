"""Defines the resources of the resource.k8s.io API group."""

from edgekube.api.resource import Resource, Scope
from edgekube.api.types import resource_v1 as t

GROUP = "resource.k8s.io"

DEVICE_CLASSES = Resource(GROUP, "v1", "DeviceClass", "deviceclasses", t.DeviceClass, scope=Scope.CLUSTER)
RESOURCE_CLAIMS = Resource(
    GROUP, "v1", "ResourceClaim", "resourceclaims", t.ResourceClaim, subresources=("status",)
)
RESOURCE_CLAIM_TEMPLATES = Resource(
    GROUP, "v1", "ResourceClaimTemplate", "resourceclaimtemplates", t.ResourceClaimTemplate
)
RESOURCE_SLICES = Resource(
    GROUP, "v1", "ResourceSlice", "resourceslices", t.ResourceSlice, scope=Scope.CLUSTER
)
DEVICE_TAINT_RULES = Resource(
    GROUP,
    "v1",
    "DeviceTaintRule",
    "devicetaintrules",
    t.DeviceTaintRule,
    scope=Scope.CLUSTER,
    subresources=("status",),
)

RESOURCES = (DEVICE_CLASSES, DEVICE_TAINT_RULES, RESOURCE_CLAIMS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_SLICES)
