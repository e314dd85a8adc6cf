"""Builds CRDs for real programs whose packages do not contain the published ones."""


def schemaless_crd(
    kind: str,
    api_version: str,
    *,
    plural: str = "",
    scope: str = "Namespaced",
    has_status_subresource: bool = True,
) -> dict:
    """Return a CRD that accepts any fields. The default plural is the kind followed by "s"."""
    group, version = api_version.split("/")
    plural = plural or f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{plural}.{group}",
            "annotations": {"api-approved.kubernetes.io": "unapproved, only for tests"},
        },
        "spec": {
            "group": group,
            "names": {"kind": kind, "plural": plural},
            "scope": scope,
            "versions": [
                {
                    "name": version,
                    "served": True,
                    "storage": True,
                    "schema": schema,
                    "subresources": {"status": {}} if has_status_subresource else {},
                }
            ],
        },
    }
