"""Validation of ClusterTrustBundles and of their projection into pods (KEP-3257)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.certificates.certificate_request import signer_name
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

BUNDLE_BYTES = 1 << 20


def trust_bundle(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a ClusterTrustBundle; one of the signer `a.io/b` has a name that begins with `a.io:b:`."""
    spec = tree.get("spec", {})
    name = tree.get("metadata", {}).get("name", "")
    prefix = ""
    if signer := spec.get("signerName"):
        signer_name(signer, "spec.signerName", errors)
        prefix = f"{signer.replace('/', ':')}:"
    if name.startswith(prefix):
        errors.each("metadata.name", name, names.subdomain(name.removeprefix(prefix)))
    else:
        errors.invalid(
            "metadata.name",
            name,
            f"ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}",
        )
    if len(pem := spec.get("trustBundle", "")) > BUNDLE_BYTES:
        errors.too_long("spec.trustBundle", BUNDLE_BYTES)
    elif why := _bad_anchors(pem):
        errors.invalid("spec.trustBundle", "<value omitted>", why)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change."""
    errors.unchanged(tree.get("spec", {}), old["spec"], "signerName", "spec")


def projection(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check how a volume chooses bundles: by name, or by signer and labels."""
    if bool(tree.get("name")) == bool(tree.get("signerName")):
        errors.invalid(path, tree, "exactly one of name and signerName must be specified")
    elif tree.get("signerName"):
        signer_name(tree["signerName"], f"{path}.signerName", errors)
        label_selector(tree.get("labelSelector", {}), f"{path}.labelSelector", errors)
    elif "labelSelector" in tree:
        errors.forbidden(f"{path}.labelSelector", "labelSelector must be unset if name is specified")
    errors.given(tree, "path", path)


def _bad_anchors(pem: str) -> str:
    from edgekube.lib.pod_pki import read_certificates  # noqa: PLC0415 - loads a large library, rarely needed

    anchors = read_certificates(pem)
    if not anchors:
        return "must have at least one trust anchor, and only PEM blocks that are X.509 certificates"
    if not all(each.is_authority for each in anchors):
        return "each certificate must have the CA bit set"
    return "duplicate trust anchor" if len({each.pem for each in anchors}) < len(anchors) else ""
