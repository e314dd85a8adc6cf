"""Builders of MutatingAdmissionPolicies and their bindings."""

CONFIGS = "/apis/admissionregistration.k8s.io/v1"
POLICIES = f"{CONFIGS}/mutatingadmissionpolicies"
BINDINGS = f"{CONFIGS}/mutatingadmissionpolicybindings"
DEFAULT = "/api/v1/namespaces/default"
MAPS = f"{DEFAULT}/configmaps"


def apply(expression):
    return {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}


def policy(name, *mutations, resource="configmaps", **more):
    rules = [
        {
            "operations": ["CREATE", "UPDATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": [resource],
        }
    ]
    return {
        "metadata": {"name": name},
        "spec": {"matchConstraints": {"resourceRules": rules}, "mutations": list(mutations), **more},
    }


async def bound(api, tree, **more):
    """Create a MutatingAdmissionPolicy and a binding for it."""
    name = tree["metadata"]["name"]
    await api.post(POLICIES, tree)
    await api.post(BINDINGS, {"metadata": {"name": name}, "spec": {"policyName": name, **more}})


def config(name="c", **data):
    return {"metadata": {"name": name}, "data": data}
