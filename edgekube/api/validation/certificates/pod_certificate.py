"""Validation of PodCertificateRequests and of the volumes that they are made for (KEP-4317)."""

from datetime import timedelta

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.certificates.certificate_request import signer_name
from edgekube.api.validation.common import metadata
from edgekube.lib.clock import parse_datetime
from edgekube.lib.json_types import JsonObject

KEY_TYPES = ("RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519")
PATHS = ("credentialBundlePath", "keyPath", "certificateChainPath")
VERDICTS = ("Issued", "Denied", "Failed")
HOUR = 3600
DAY = 86400
STUB_BYTES = 10 << 10
CHAIN_BYTES = 100 << 10
REFRESH_MARGIN = timedelta(minutes=10)


def projection(tree: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a podCertificate source of a volume."""
    _terms(tree, path, errors, notes="userAnnotations")
    errors.one_of(tree, "keyType", path, supported=KEY_TYPES)
    if not any(map(tree.get, PATHS)):
        errors.required(path, f"specify at least one of {', '.join(PATHS)}")


def request(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a new PodCertificateRequest."""
    from edgekube.lib import pod_pki  # noqa: PLC0415 - loads a large library, rarely needed

    spec = tree.get("spec", {})
    _terms(spec, "spec", errors, notes="unverifiedUserAnnotations")
    for whose in ("pod", "serviceAccount", "node"):
        name = spec.get(f"{whose}Name", "")
        errors.each(f"spec.{whose}Name", name, names.subdomain(name))
        errors.given(spec, f"{whose}UID", "spec")
    if len(stub := spec.get("stubPKCS10Request", "")) * 3 // 4 > STUB_BYTES:
        errors.too_long("spec.stubPKCS10Request", STUB_BYTES)
    elif pod_pki.requested_key(stub) is None:
        why = f"must be a PKCS#10 request that is signed by its own key, one of {', '.join(KEY_TYPES)}"
        errors.invalid("spec.stubPKCS10Request", "<value omitted>", why)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change."""
    errors.unchanged(tree, old, "spec", "")


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check a signer's answer, which is given once."""
    answer = tree.get("status", {})
    before = old.get("status", {})
    if answer == before:
        return
    said = [(each.get("type"), each.get("status")) for each in answer.get("conditions", ())]
    if before.get("conditions"):
        errors.forbidden("status", "immutable after PodCertificateRequest is issued, denied, or failed")
    elif said not in ([(verdict, "True")] for verdict in VERDICTS):
        errors.invalid("status.conditions", said, f"must be one true condition of {', '.join(VERDICTS)}")
    elif said[0][0] != "Issued":
        if answer.keys() != {"conditions"}:
            errors.forbidden("status", "a request that is denied or has failed has only conditions")
    elif len(answer.get("certificateChain", "")) > CHAIN_BYTES:
        errors.too_long("status.certificateChain", CHAIN_BYTES)
    else:
        _issued(answer, old["spec"], errors)


def _issued(answer: JsonObject, spec: JsonObject, errors: FieldErrors) -> None:
    from edgekube.lib import pod_pki  # noqa: PLC0415 - as above

    chain = pod_pki.read_certificates(answer.get("certificateChain", ""))
    field = "status.certificateChain"
    if not chain or chain[0].key != pod_pki.requested_key(spec["stubPKCS10Request"]):
        errors.invalid(
            field, "<value omitted>", "must be PEM certificates, the first for the requested public key"
        )
        return
    begin = chain[0].not_before
    end = chain[0].not_after
    if not HOUR <= (life := (end - begin).total_seconds()) <= spec["maxExpirationSeconds"]:
        errors.invalid(
            field, life, "leaf certificate lifetime must be from 1 hour to spec.maxExpirationSeconds"
        )
        return
    for name, earliest, latest, why in (
        ("notBefore", begin, begin, "must be that of the leaf certificate"),
        ("notAfter", end, end, "must be that of the leaf certificate"),
        (
            "beginRefreshAt",
            begin + REFRESH_MARGIN,
            end - REFRESH_MARGIN,
            "must be 10 minutes inside the certificate's life",
        ),
    ):
        if errors.given(answer, name, "status") and not earliest <= parse_datetime(answer[name]) <= latest:
            errors.invalid(f"status.{name}", answer[name], why)


def _terms(tree: JsonObject, path: str, errors: FieldErrors, *, notes: str) -> None:
    """Check what a request takes from its volume."""
    signer = tree.get("signerName", "")
    seconds = tree.get("maxExpirationSeconds", DAY)
    signer_name(signer, f"{path}.signerName", errors)
    longest = DAY if f".{signer.partition('/')[0]}".endswith(".kubernetes.io") else 91 * DAY
    if not HOUR <= seconds <= longest:
        bound = f">= {HOUR}" if seconds < HOUR else f"<= {longest}"
        errors.invalid(
            f"{path}.maxExpirationSeconds", seconds, f"if provided, maxExpirationSeconds must be {bound}"
        )
    metadata.annotations(tree.get(notes, {}), f"{path}.{notes}", errors)
    for key in tree.get(notes, {}):
        if "/" not in key:
            errors.invalid(f"{path}.{notes}", key, "must be a domain-prefixed key")
