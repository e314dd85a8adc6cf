"""
Fields whose zero value is kept: pointers in Go, or fields without omitempty.

In Go an optional field is either a pointer (nil: nothing was said) or a plain value, whose zero
is left out when it is encoded. Schemas do not tell the two apart, so this table does.
Pointers in which Kubernetes refuses "" are not in it: there "" counts as absent.
"""

# Optional strings that are pointers, and in which "" is not the same as nothing.
_POINTER_STRINGS = frozenset(
    {
        "ingressClassName",
        "loadBalancerClass",
        "runtimeClassName",
        "storageClassName",
        "volumeAttributesClassName",
    }
)
_POINTERS = frozenset(
    {
        ("ClientIPConfig", "timeoutSeconds"),
        ("EndpointPort", "name"),
        ("GRPCAction", "service"),
        ("HostPathVolumeSource", "type"),
        ("VolumeNodeResources", "count"),
        ("LeaseSpec", "holderIdentity"),
        ("LeaseSpec", "preferredHolder"),
        ("IngressClassParametersReference", "apiGroup"),
        ("MutatingWebhook", "timeoutSeconds"),
        ("TypedLocalObjectReference", "apiGroup"),
        ("ValidatingWebhook", "timeoutSeconds"),
        ("DeviceAttribute", "string"),
        ("AzureDiskVolumeSource", "fsType"),
        ("AzureDiskVolumeSource", "readOnly"),
        ("CSIVolumeSource", "fsType"),
        ("CSIVolumeSource", "readOnly"),
        ("CustomResourceSubresourceScale", "labelSelectorPath"),
        ("Endpoint", "zone"),
        ("HorizontalPodAutoscalerStatus", "observedGeneration"),
        ("JobStatus", "failedIndexes"),
        ("LocalVolumeSource", "fsType"),
        ("PersistentVolumeClaimStatus", "currentVolumeAttributesClassName"),
        ("PodDNSConfigOption", "value"),
        ("ServiceReference", "path"),
        ("TypedObjectReference", "apiGroup"),
        # Plain values that are never left out.
        ("PodDisruptionBudgetStatus", "currentHealthy"),
        ("PodDisruptionBudgetStatus", "desiredHealthy"),
        ("PodDisruptionBudgetStatus", "disruptionsAllowed"),
        ("PodDisruptionBudgetStatus", "expectedPods"),
        ("StatefulSetStatus", "availableReplicas"),
    }
)
# Plain values whose namesakes are pointers. In protobuf Go sends their zero with every write.
_VALUES_OF_CORE = frozenset(
    {
        ("AWSElasticBlockStoreVolumeSource", "partition"),
        ("EndpointPort", "name"),
        ("GCEPersistentDiskVolumeSource", "partition"),
        ("PersistentVolumeSpec", "storageClassName"),
    }
)
# Optional numbers and booleans that are plain values.
_VALUES = frozenset(
    {
        "active",
        "authenticated",
        "availableReplicas",
        "chapAuthDiscovery",
        "chapAuthSession",
        "clusterScope",
        "code",
        "count",
        "currentHealthy",
        "currentReplicas",
        "denied",
        "deprecatedCount",
        "desiredHealthy",
        "disruptionsAllowed",
        "expectedPods",
        "failed",
        "failureThreshold",
        "fullyLabeledReplicas",
        "generation",
        "globalDefault",
        "healthCheckNodePort",
        "hostIPC",
        "hostNetwork",
        "hostPID",
        "hostPort",
        "initialDelaySeconds",
        "insecureSkipTLSVerify",
        "minReadySeconds",
        "nodePort",
        "number",
        "numberAvailable",
        "numberUnavailable",
        "observedGeneration",
        "paused",
        "periodSeconds",
        "publishNotReadyAddresses",
        "readOnly",
        "readyReplicas",
        "retryAfterSeconds",
        "signal",
        "sizeBytes",
        "sslEnabled",
        "stdin",
        "stdinOnce",
        "succeeded",
        "successThreshold",
        "timeoutSeconds",
        "tty",
        "unavailableReplicas",
        "unschedulable",
        "updatedNumberScheduled",
        "updatedReplicas",
    }
)
_VALUES_BY_STRUCT = {
    "CustomResourceColumnDefinition": {"priority"},
    "CustomResourceDefinitionSpec": {"preserveUnknownFields"},
    "CustomResourceDefinitionVersion": {"deprecated"},
    "JSONSchemaProps": {
        "exclusiveMaximum",
        "exclusiveMinimum",
        "nullable",
        "uniqueItems",
        "x-kubernetes-embedded-resource",
        "x-kubernetes-int-or-string",
    },
}
_VALUES_OF_STATUS = frozenset({"replicas"})


ZERO_WILL_DO = frozenset(
    {
        ("CSINodeSpec", "drivers"),
        ("CustomResourceDefinitionVersion", "served"),
        ("CustomResourceDefinitionVersion", "storage"),
        ("HTTPHeader", "value"),
        ("ISCSIPersistentVolumeSource", "lun"),
        ("ISCSIVolumeSource", "lun"),
        ("SleepAction", "seconds"),
        ("Sysctl", "value"),
        ("TokenRequest", "audience"),
        ("LimitRange", "spec"),
        ("LimitRangeSpec", "limits"),
        ("ResourcePool", "generation"),
        ("Event", "involvedObject"),
        ("CSIDriver", "spec"),
        ("CSINode", "spec"),
        ("PreferredSchedulingTerm", "preference"),
        ("PodFailurePolicy", "rules"),
    }
)
"""Required fields that may be left out all the same: nobody checks that they are more than their zero value."""


def is_pointer(definition: str, field: str, *, text: bool) -> bool:
    """Return whether an optional scalar is a pointer; `text` says that it is a string or bytes."""
    package, _, struct = definition.rpartition(".")
    if package == "io.k8s.api.core.v1" and (struct, field) in _VALUES_OF_CORE:
        return False
    if (struct, field) in _POINTERS:
        return True
    if text:
        return field in _POINTER_STRINGS
    if field in _VALUES_BY_STRUCT.get(struct, ()):
        return False
    return field not in _VALUES and not (struct.endswith("Status") and field in _VALUES_OF_STATUS)
