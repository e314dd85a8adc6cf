"""Lists why edgekube rejects some requests that kube-apiserver accepts.

docs/reference/api-differences.md describes these differences for users. Add a reason only if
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


def is_known_refusal(request, message):
    text = f"{message} {request}"
    return any(re.search(pattern, text) for patterns in REFUSALS.values() for pattern in patterns)
