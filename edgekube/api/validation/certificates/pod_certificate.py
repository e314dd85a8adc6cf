"""Validates PodCertificateRequests and podCertificate volume sources (KEP-4317)."""

from datetime import timedelta

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.certificates.certificate_request import signer_name
from edgekube.api.validation.common import metadata
from edgekube.lib.clock import parse_datetime
from edgekube.lib.json_types import JsonObject

KEY_TYPES = ("RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519")
PATHS = ("credentialBundlePath", "keyPath", "certificateChainPath")
FINAL_CONDITIONS = ("Issued", "Denied", "Failed")
HOUR = 3600
DAY = 86400
STUB_BYTES = 10 << 10
CHAIN_BYTES = 100 << 10
REFRESH_MARGIN = timedelta(minutes=10)


def projection(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the podCertificate source of a projected volume.

    Args:
        tree: The value of the podCertificate field, not the whole volume.
        path: The field path of the source in error messages.
    """
    _shared_fields(tree, path, errors, annotations_field="userAnnotations")
    errors.one_of(tree, "keyType", path, supported=KEY_TYPES)
    if not any(map(tree.get, PATHS)):
        errors.required(path, f"specify at least one of {', '.join(PATHS)}")


def request(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a new PodCertificateRequest."""
    from edgekube.lib import pod_pki  # noqa: PLC0415 - slow import that is rarely needed

    spec = tree.get("spec", {})
    _shared_fields(spec, "spec", errors, annotations_field="unverifiedUserAnnotations")
    for subject in ("pod", "serviceAccount", "node"):
        name = spec.get(f"{subject}Name", "")
        errors.each(f"spec.{subject}Name", name, names.subdomain(name))
        errors.check_present(spec, f"{subject}UID", "spec")
    if len(stub := spec.get("stubPKCS10Request", "")) * 3 // 4 > STUB_BYTES:
        errors.too_long("spec.stubPKCS10Request", STUB_BYTES)
    elif pod_pki.requested_key(stub) is None:
        message = f"must be a self-signed PKCS#10 request with one of the key types {', '.join(KEY_TYPES)}"
        errors.invalid("spec.stubPKCS10Request", "<value omitted>", message)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the spec of a PodCertificateRequest.

    Args:
        tree: The updated PodCertificateRequest.
        old: The stored PodCertificateRequest, before the update.
    """
    errors.unchanged(tree, old, "spec", "")


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate the status of a PodCertificateRequest, which the signer may set only once.

    Args:
        tree: The whole PodCertificateRequest after the write, not only its status.
        old: The stored PodCertificateRequest, before the write.
    """
    new_status = tree.get("status", {})
    before = old.get("status", {})
    if new_status == before:
        return
    conditions = [(each.get("type"), each.get("status")) for each in new_status.get("conditions", ())]
    if before.get("conditions"):
        errors.forbidden("status", "immutable after PodCertificateRequest is issued, denied, or failed")
    elif conditions not in ([(verdict, "True")] for verdict in FINAL_CONDITIONS):
        errors.invalid(
            "status.conditions",
            conditions,
            (
                "must contain exactly one condition, with status True and one of the types "
                f"{', '.join(FINAL_CONDITIONS)}"
            ),
        )
    elif conditions[0][0] != "Issued":
        if new_status.keys() != {"conditions"}:
            errors.forbidden(
                "status", "must not have any field other than conditions when the request is denied or failed"
            )
    elif len(new_status.get("certificateChain", "")) > CHAIN_BYTES:
        errors.too_long("status.certificateChain", CHAIN_BYTES)
    else:
        _issued(new_status, old["spec"], errors)


def _issued(new_status: JsonObject, spec: JsonObject, errors: FieldErrors) -> None:
    """Validate the certificate chain and the timestamps of an issued PodCertificateRequest."""
    from edgekube.lib import pod_pki  # noqa: PLC0415 - slow import that is rarely needed

    chain = pod_pki.read_certificates(new_status.get("certificateChain", ""))
    field = "status.certificateChain"
    if not chain or chain[0].key != pod_pki.requested_key(spec["stubPKCS10Request"]):
        errors.invalid(
            field,
            "<value omitted>",
            ("must be a chain of PEM certificates whose first certificate contains the requested public key"),
        )
        return
    begin = chain[0].not_before
    end = chain[0].not_after
    if not HOUR <= (lifetime_seconds := (end - begin).total_seconds()) <= spec["maxExpirationSeconds"]:
        errors.invalid(
            field,
            lifetime_seconds,
            "leaf certificate lifetime must be between 1 hour and spec.maxExpirationSeconds",
        )
        return
    for name, earliest, latest, message in (
        ("notBefore", begin, begin, "must match notBefore of the leaf certificate"),
        ("notAfter", end, end, "must match notAfter of the leaf certificate"),
        (
            "beginRefreshAt",
            begin + REFRESH_MARGIN,
            end - REFRESH_MARGIN,
            "must be at least 10 minutes after notBefore and at least 10 minutes before notAfter",
        ),
    ):
        if (
            errors.check_present(new_status, name, "status")
            and not earliest <= parse_datetime(new_status[name]) <= latest
        ):
            errors.invalid(f"status.{name}", new_status[name], message)


def _shared_fields(tree: JsonObject, path: str, errors: FieldErrors, *, annotations_field: str) -> None:
    """Validate the fields that a PodCertificateRequest copies from its volume source."""
    signer = tree.get("signerName", "")
    seconds = tree.get("maxExpirationSeconds", DAY)
    signer_name(signer, f"{path}.signerName", errors)
    longest = DAY if f".{signer.partition('/')[0]}".endswith(".kubernetes.io") else 91 * DAY
    if not HOUR <= seconds <= longest:
        bound = f">= {HOUR}" if seconds < HOUR else f"<= {longest}"
        errors.invalid(
            f"{path}.maxExpirationSeconds", seconds, f"if provided, maxExpirationSeconds must be {bound}"
        )
    metadata.annotations(tree.get(annotations_field, {}), f"{path}.{annotations_field}", errors)
    for key in tree.get(annotations_field, {}):
        if "/" not in key:
            errors.invalid(f"{path}.{annotations_field}", key, "must be a domain-prefixed key")
