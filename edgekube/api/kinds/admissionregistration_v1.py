"""Defines the resources of the admissionregistration.k8s.io API group.

Only the API server reads these objects, so they are plain JSON dictionaries instead of typed structs.
"""

from edgekube.api.resource import Resource, Scope
from edgekube.lib.json_types import JsonObject

GROUP = "admissionregistration.k8s.io"


def _resource(kind: str, plural: str, subresources: tuple[str, ...] = ()) -> Resource[JsonObject]:
    return Resource(
        GROUP,
        "v1",
        kind,
        plural,
        JsonObject,
        scope=Scope.CLUSTER,
        categories=("api-extensions",),
        subresources=subresources,
    )


VALIDATING_WEBHOOKS = _resource("ValidatingWebhookConfiguration", "validatingwebhookconfigurations")
MUTATING_WEBHOOKS = _resource("MutatingWebhookConfiguration", "mutatingwebhookconfigurations")
VALIDATING_POLICIES = _resource("ValidatingAdmissionPolicy", "validatingadmissionpolicies", ("status",))
VALIDATING_POLICY_BINDINGS = _resource(
    "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"
)
MUTATING_POLICIES = _resource("MutatingAdmissionPolicy", "mutatingadmissionpolicies")
MUTATING_POLICY_BINDINGS = _resource("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings")

RESOURCES = (
    VALIDATING_WEBHOOKS,
    MUTATING_WEBHOOKS,
    VALIDATING_POLICIES,
    VALIDATING_POLICY_BINDINGS,
    MUTATING_POLICIES,
    MUTATING_POLICY_BINDINGS,
)
