"""Tests of each rule that a signer applies to a certificate request."""

import base64
from dataclasses import replace

import msgspec
import pytest
from cryptography import x509

from edgekube.api.types.certificates_v1 import CertificateSigningRequest
from edgekube.lib import pki
from edgekube.server.controllers.certificates import signers
from tests.support.join_objects import AUTHORITY, CSR, NOW, SUBJECT, forged_csr, join_request

NODE = pki.CertificateRequestInfo(name="system:node:pi", organizations=("system:nodes",), key="k1")
CLIENT = frozenset({"digital signature", "client auth"})
SERVER = frozenset({"digital signature", "server auth"})
VALID = {
    "board": (signers.check_board, NODE, CLIENT),
    "kubelet": (signers.SIGNER_RULES[signers.KUBELET_CLIENT], NODE, CLIENT),
    "serving": (signers.SIGNER_RULES[signers.KUBELET_SERVING], replace(NODE, dns=("pi",)), SERVER),
    "user": (signers.SIGNER_RULES[signers.API_CLIENT], NODE, CLIENT),
}


@pytest.mark.parametrize(
    ("names", "changes", "reason"),
    [
        ("board kubelet serving user", {"uid": "k2"}, "UID"),
        ("board kubelet serving", {"name": "admin"}, "common name"),
        ("board kubelet serving", {"organizations": ("system:nodes", "system:masters")}, "organization"),
        ("board kubelet serving", {"emails": ("x",)}, "alternative names"),
        ("board kubelet serving", {"uris": ("x",)}, "alternative names"),
        ("board kubelet", {"dns": ("x",)}, "alternative names"),
        ("board kubelet", {"addresses": ("192.0.2.1",)}, "alternative names"),
        ("serving", {"dns": ()}, "is required"),
        ("board", {"name": "system:node:pi/#"}, "common name"),
        ("board", {"serial": "1\n"}, "serial number"),
        ("board", {"key": ""}, "signature"),
    ],
)
def test_signer_refuses_a_subject(names, changes, reason):
    for check, info, usages in map(VALID.get, names.split()):
        assert check(info, usages) == ""
        assert reason in check(replace(info, **changes), usages)


@pytest.mark.parametrize("name", VALID)
def test_signer_refuses_other_usages(name):
    check, info, usages = VALID[name]
    assert check(info, usages) == ""
    for other in (CLIENT | SERVER, CLIENT & SERVER, usages | {"cert sign"}):
        assert "usages" in check(info, other)


@pytest.mark.parametrize(
    ("types", "state"),
    [
        (["Approved"], "Approved"),
        (["Approved", "Denied"], "Denied"),
        (["Approved", "Failed"], "Failed"),
        (["Other"], "Pending"),
    ],
)
def test_request_is_approved_only_without_a_denial_or_failure(types, state):
    request = msgspec.convert(
        join_request({"status.conditions": [{"type": each, "status": "True"} for each in types]}),
        CertificateSigningRequest,
    )
    assert signers.request_state(request.status) == state


@pytest.mark.parametrize(("days", "granted_days"), [(2, 2), (3650, 365)])
def test_certificate_lasts_at_most_a_year(days, granted_days):
    request = msgspec.convert(
        {"spec": {"request": "", "signerName": "", "expirationSeconds": days * 86400}},
        CertificateSigningRequest,
    )
    assert signers.lifetime_seconds(request) == granted_days * 86400


@pytest.mark.attack(
    "stolen board", "hides the identity of another node behind its own in a certificate request"
)
def test_signer_checks_the_last_name_and_uid_because_those_authenticate_the_client():
    attributes = [
        (x509.NameOID.COMMON_NAME, "system:node:pi"),
        (pki.USER_UID, ""),
        (x509.NameOID.COMMON_NAME, "system:node:victim"),
        (pki.USER_UID, "key-of-victim"),
    ]
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(*each) for each in attributes])
    )
    request = builder.sign(pki._private(pki.new_key()), pki.hashes.SHA256())
    info = signers.parse_request(
        base64.b64encode(request.public_bytes(pki.serialization.Encoding.PEM)).decode()
    )
    assert (info.name, info.uid) == ("system:node:victim", "key-of-victim")


def test_certificate_needs_a_signed_request_and_can_only_authenticate_a_client():
    extensions = x509.load_pem_x509_certificate(pki.sign_request(AUTHORITY, CSR, SUBJECT, NOW)).extensions
    assert not extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert list(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [
        x509.ExtendedKeyUsageOID.CLIENT_AUTH
    ]
    with pytest.raises(pki.BadCertificateRequest, match="invalid signature"):
        pki.sign_request(AUTHORITY, forged_csr(), SUBJECT, NOW)


def test_only_a_valid_kubelet_request_can_be_approved_automatically():
    request = msgspec.convert(
        join_request({"spec.signerName": signers.KUBELET_CLIENT}), CertificateSigningRequest
    )
    assert signers.auto_approval_permissions(request, NODE)
    assert not signers.auto_approval_permissions(request, replace(NODE, organizations=("system:masters",)))


def test_denied_board_stays_denied_for_30_days():
    denied = join_request({"status.conditions": [{"type": "Denied", "status": "True"}]})
    assert signers.expiry_seconds(msgspec.convert(denied, CertificateSigningRequest)) == 30 * 86400
