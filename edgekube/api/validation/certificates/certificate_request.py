"""Validates CertificateSigningRequests (pkg/apis/certificates/validation).

The `pkcs10` function checks only that the PEM data contains a well-formed PKCS#10 request, so it needs no
cryptography library. The signer verifies the signature of the request.
"""

import base64
import binascii
import re

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.lib.formats import der
from edgekube.lib.json_types import JsonObject

USAGES = (
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
)
LEGACY = "kubernetes.io/legacy-unknown"
MIN_EXPIRATION_SECONDS = 600
DECISION_CONDITIONS = ("Approved", "Denied")
KNOWN_CONDITIONS = (*DECISION_CONDITIONS, "Failed")
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----\r?\n(.*?)-----END \1-----", re.DOTALL)
_SIGNER_LENGTH = 571


def certificate_request(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a new CertificateSigningRequest."""
    spec = tree.get("spec", {})
    request = spec.get("request", "")
    if message := pkcs10(request):
        errors.invalid("spec.request", request, message)
    _usages(spec.get("usages", ()), errors)
    if spec.get("signerName") == LEGACY:
        errors.invalid("spec.signerName", LEGACY, "the legacy signerName is not allowed via this API version")
    else:
        signer_name(spec.get("signerName", ""), "spec.signerName", errors)
    seconds = spec.get("expirationSeconds")
    if seconds is not None and seconds < MIN_EXPIRATION_SECONDS:
        errors.invalid(
            "spec.expirationSeconds", seconds, "may not specify a duration less than 600 seconds (10 minutes)"
        )
    conditions(tree, errors)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate an update of a CertificateSigningRequest.

    The update must not approve the request or set its certificate.

    Args:
        tree: The updated CertificateSigningRequest.
        old: The stored CertificateSigningRequest, before the update.
    """
    _condition_changes(tree, old, errors, approves=False)
    _certificate(tree, old, errors, signs=False)


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate an update of the `/status` subresource of a CertificateSigningRequest.

    The update may add a certificate, but it may not approve or deny the request.

    Args:
        tree: The whole CertificateSigningRequest after the write, not only its status.
        old: The stored CertificateSigningRequest, before the write.
    """
    _condition_changes(tree, old, errors, approves=False)
    _certificate(tree, old, errors, signs=True)
    conditions(tree, errors)


def approval(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate an update of the `/approval` subresource of a CertificateSigningRequest.

    The update may approve or deny the request.

    Args:
        tree: The whole CertificateSigningRequest after the write, not only its status.
        old: The stored CertificateSigningRequest, before the write.
    """
    _condition_changes(tree, old, errors, approves=True)
    _certificate(tree, old, errors, signs=False)
    conditions(tree, errors)


def conditions(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the conditions of a CertificateSigningRequest."""
    seen: set[str] = set()
    for index, condition in enumerate(tree.get("status", {}).get("conditions", ())):
        path = f"status.conditions[{index}]"
        kind = condition.get("type", "")
        state = condition.get("status", "")
        if not kind:
            errors.required(f"{path}.type")
        if not state:
            errors.required(f"{path}.status")
        elif kind in KNOWN_CONDITIONS and state != "True":
            errors.unsupported(f"{path}.status", state, ("True",))
        elif state not in ("True", "False", "Unknown"):
            errors.unsupported(f"{path}.status", state, ("False", "True", "Unknown"))
        if kind in seen:
            errors.duplicate(f"{path}.type", kind)
        other = {"Approved": "Denied", "Denied": "Approved"}.get(kind)
        if other in seen:
            errors.invalid(f"{path}.type", kind, "Approved and Denied conditions are mutually exclusive")
        seen.add(kind)


def pkcs10(request: str) -> str:
    """Check that a certificate request is well-formed.

    Args:
        request: A PKCS#10 request in PEM format, encoded with base64.

    Returns:
        An error message, or "" if the request is well-formed.
    """
    try:
        pem = base64.b64decode(request, validate=True)
    except (binascii.Error, ValueError):
        return "PEM block type must be CERTIFICATE REQUEST"
    found = _BLOCK.match(pem.lstrip())
    if not found or found[1] != b"CERTIFICATE REQUEST":
        return "PEM block type must be CERTIFICATE REQUEST"
    try:
        der.signed_contents(base64.b64decode(b"".join(found[2].split()), validate=True))
    except (binascii.Error, ValueError):
        return "asn1: structure error: malformed certificate request"
    return ""


def _usages(usages: list[str], errors: FieldErrors) -> None:
    if not usages:
        errors.required("spec.usages")
    duplicates = repeated(usages)
    for index, usage in enumerate(usages):
        if usage not in USAGES:
            errors.unsupported(f"spec.usages[{index}]", usage, USAGES)
        if index in duplicates:
            errors.duplicate(f"spec.usages[{index}]", usage)


def signer_name(name: str, path: str, errors: FieldErrors) -> None:
    """Validate a signer name, such as `example.com/signer-name`.

    The name must consist of a domain with at least two labels and a path without further slashes.

    Args:
        path: The field path of the name in error messages, such as "spec.signerName".
    """
    if not name:
        errors.required(path)
        return
    domain, slash, rest = name.partition("/")
    if not slash or "/" in rest:
        errors.invalid(
            path, name, 'must be a fully qualified domain and path of the form "example.com/signer-name"'
        )
        return
    errors.each(path, domain, names.subdomain(domain) or names.fully_qualified_domain(domain))
    for part in rest.split("."):
        errors.each(path, part, names.subdomain(part) if part else ["path segment must not be empty"])
    if len(name) > _SIGNER_LENGTH:
        errors.too_long(path, _SIGNER_LENGTH)


def _of_type(tree: JsonObject, kind: str) -> list[JsonObject]:
    return [c for c in tree.get("status", {}).get("conditions", ()) if c.get("type") == kind]


def _condition_changes(tree: JsonObject, old: JsonObject, errors: FieldErrors, *, approves: bool) -> None:
    """Check that an update removes no Approved, Denied or Failed condition.

    Approved and Denied conditions may be added or modified only if `approves` is true.
    """
    field = "status.conditions"
    for kind in KNOWN_CONDITIONS:
        new = _of_type(tree, kind)
        before = _of_type(old, kind)
        if len(new) < len(before):
            errors.forbidden(field, f'updates may not remove a condition of type "{kind}"')
        elif approves or kind not in DECISION_CONDITIONS:
            continue
        elif len(new) > len(before):
            errors.forbidden(field, f'updates may not add a condition of type "{kind}"')
        elif new != before:
            errors.forbidden(field, f'updates may not modify a condition of type "{kind}"')


def _certificate(tree: JsonObject, old: JsonObject, errors: FieldErrors, *, signs: bool) -> None:
    """Check that an update sets `status.certificate` only if it was empty before.

    Args:
        signs: Whether this kind of update is allowed to set the certificate at all.
    """
    new, before = (t.get("status", {}).get("certificate", "") for t in (tree, old))
    if new == before:
        return
    if not signs:
        errors.forbidden("status.certificate", "updates may not set certificate content")
    elif before:
        errors.forbidden("status.certificate", "updates may not modify existing certificate content")
    elif message := _chain_error(new):
        errors.invalid("status.certificate", "<certificate data>", message)


def _chain_error(encoded: str) -> str:
    """Return an error message for a base64-encoded PEM chain, or "" if it is valid."""
    try:
        pem = base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError):
        return "no PEM blocks found"
    blocks = list(_BLOCK.finditer(pem))
    if not blocks:
        return "must contain at least one CERTIFICATE PEM block"
    for block in blocks:
        if block[1] != b"CERTIFICATE":
            return f'only CERTIFICATE PEM blocks are allowed, found "{block[1].decode()}"'
    return ""
