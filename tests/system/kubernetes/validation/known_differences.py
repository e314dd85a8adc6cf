"""Lists the known differences between edgekube and kube-apiserver, with their reasons.

docs/reference/kubernetes-features.md summarizes these differences for users. Add a refusal only if
accepting the request would do harm, or if kube-apiserver's verdict is a mistake that nothing can depend on.
"""

import re

REFUSALS = {
    "A size limit protects the memory and the processor of a small server.": (
        r"metadata.name: .*(no more than (253|1024) bytes|Too long)",
        r"longer than 16384 characters",
        r"spec.affinity.\w+: Too many",
        r"(spec.resourceClaims|exactly.tolerations): Too many",
    ),
    "A node or the scheduler could not use the value.": (
        r"ports\[\d+\].port: .*must be between 1 and 65535",
        r"status.hostIP: .*must be a valid IP address",
        r"capacity.requests\[.*must be greater than or equal to 0",
        r"requestPolicy.validRange: .*step",
        r"devices\[\d+\].nodeSelector.nodeSelectorTerms: .*exactly one",
        r"subresources.scale.\w+Path: .*should be a json path",
    ),
    "kube-apiserver checks the range of a node port only when it allocates one, which a dry run does not.": (
        r"provided port is not in the valid range",
    ),
    "kube-apiserver 1.34 drops `stopSignal`, and edgekube stores it.": (
        r"(?s)pod updates may not change.*stopSignal",
    ),
    "kube-apiserver 1.34 sets the default requests of a pod on each update, and later versions do not.": (
        r"spec.resources differs",
    ),
    "kube-apiserver skips a rule that it applies to the same value in other places.": (
        r"spec.flexVolume: Forbidden",
        r"initContainers\[\d+\].restartPolicy: Required",
        r"status.observedGeneration: .*must be greater than or equal to 0",
        r'Invalid value: "a/b/c"',
        r"cannot bind token .*a/b/c",
        r"Selector.requirements\[\d+\].operator: Required",
        r"CustomResourceDefinition.*metadata.generateName.*stage='update'",
        r"inlineVolumeSpec.volumeAttributesClassName",
    ),
}
"""The regular expressions for each reason. They match edgekube's message, followed by the request."""

SEQUENCE_DIFFERENCES = {
    "Both servers refuse a bad request, but kube-apiserver responds with 500.": (
        r"code: 500 != 4(00|09|22)",
    ),
    "Kubernetes added the `observedGeneration` of CRDs after 1.34.": (r'observedGeneration: "<absent>"',),
    "Clients decode an absent value and an empty one in the same way.": (
        r'metadata.continue: "" != "<absent>"',
        r"status.conditions: null != \[\]",
    ),
    'The managed fields of built-in kinds have fewer "." keys.': (
        r'(definitions|apiservices).*\.\.: {} != "<absent>"',
    ),
    "kube-apiserver sometimes omits a hash that edgekube provides.": (r'storageVersionHash: "<absent>"',),
    "Only the wording or the number of the reasons for a refusal differs.": (
        r"customresourcedefinitions/\S+ \.(message|details.causes).*storedVersions",
        r"/scale \.(message|details.causes).*Apply failed",
        r"\.message: .*(accessor error|strict decoding error|object is being deleted)",
        r"/(status|scale) \.(message|details): .* (not found|does not exist)$",
        r"details.causes: .*rejected our request due to an error",
        r"code: 415 != 404",
        r"/scale code: 409 != 400",
    ),
    "kube-apiserver keeps a removed version of a CRD in OpenAPI v3 until it restarts.": (
        r'/openapi/v3/\S+ \.(paths\.\S+|schemas.com.example(\.\w+){3}): .* != "<absent>"',
    ),
    "A status write does not check the unchanged spec again only to warn about it.": (
        r"/status \.warnings: .*(failed rule|Forbidden: too long)",
    ),
    "In OpenAPI, kube-apiserver uses a list kind that was requested but not accepted.": (
        r"/openapi/\S+ \.schemas\.\S+\.(Things|\w+List): ",
    ),
    "Generated descriptions have another text.": (r'\.description: "(?!The (size|spec)\.)',),
    "`deletecollection` returns the objects after they were marked for deletion, and no list version.": (
        r"DELETE \S+ \.items\[\].(metadata.(deletion\w+|generation)|spec\S*|status\S*):",
        r"DELETE \S+ \.metadata.resourceVersion:",
    ),
}
"""The differences in a generated sequence that do not affect its later steps."""

NOT_ESTABLISHED = {
    "In legacy discovery, kube-apiserver lists the versions of a CRD that it does not serve yet.": (
        r"GET (groups|apiservices|/apis/[^/ ]+) ",
    ),
}
"""The differences while a CRD waits for its names."""

LOST_OWNERS = {
    "kube-apiserver records no manager for an applied spec that has only an empty list.": (
        r'Apply [^>]*>.fieldsV1.f:spec: "<absent>" != {} ',
    ),
    "kube-apiserver 1.34 drops all managed fields if a manager's version lacks one of the object's fields.": (
        r'metadata.managedFields: "<absent>" != ',
    ),
}
"""The differences after which the managed fields differ, so that a later apply may have another result."""

OWNERS_AFTER_SCALING = {
    "A write to `scale` on kube-apiserver 1.34 can record no owner, or record the same manager twice.": (
        r"metadata.managedFields",
        r"code: (200 != 409|409 != 200)",
        r"Apply failed with",
        r" \.events: ",
    ),
}
"""The same as `LOST_OWNERS`, but only after a write to `scale`."""

DIVERGING_WRITES = {
    "kube-apiserver 1.34 fails if the object does not fit the schema of a field manager's version.": (
        r"(?s)code: 500 != 200 (?!failed to create typed).*(field not declared|explicit null|duplicate)",
    ),
    "kube-apiserver 1.34 cannot apply a Scale unless a manager already owns the replicas.": (
        r"/scale code: 500 != 200 .*invalid group/version: autoscaling/v1",
    ),
    "kube-apiserver 1.34 sends an object without metadata to the conversion webhook, and then refuses it.": (
        r"code: 500 != 200 failed to prune fields.*returned invalid metadata",
    ),
    "kube-apiserver reports a conflict if a Scale with zero replicas is applied to zero replicas.": (
        r"/scale code: 409 != 200 .*spec.replicas",
    ),
    "If an apply leaves a map or a list empty, kube-apiserver 1.34 replaces it with null or removes it.": (
        r'(code: 422 != 200|details.causes:) .*must be of type (object|array): "null"',
        r' \.spec(\.\w+)?: "<absent>" != ({"\w+": \[\]}|{}|\[\]) ',
        r' \.spec: "<absent>" != .*": \[\]',
    ),
    "kube-apiserver keeps a field that is no longer applied if its parent is atomic in another version.": (
        r'PATCH \S+ \.spec.secret.key: "x" != "<absent>"',
    ),
    "After a schema change, kube-apiserver leaves the empty parents of fields that are no longer applied.": (
        r'\.spec\.\w+: ({"metadata": {}}|{}|\[\]|null) != "<absent>"',
    ),
    "kube-apiserver validates an unchanged spec again if it contains preserved unknown fields.": (
        r'code: 422 != 200 .*invalid: \[?spec(.size: Required|: Invalid value: "object": failed rule)',
    ),
}
"""The defects of kube-apiserver after which the servers store different objects."""


def matches(reasons, text):
    return any(re.search(pattern, text) for patterns in reasons.values() for pattern in patterns)


def is_known_refusal(request, message):
    return matches(REFUSALS, f"{message} {request}")
