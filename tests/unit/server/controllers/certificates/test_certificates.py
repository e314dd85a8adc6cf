"""Tests approval, signing and cleanup of CertificateSigningRequests."""

import asyncio
import base64
from datetime import UTC, datetime

import msgspec
import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from edgekube.api.errors import NotFound
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import certificates_v1, meta_v1, rbac_v1
from edgekube.apiserver.base.user import User
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.lib.clock import format_time
from edgekube.lib.pki import parse_request
from edgekube.server.app.signing import signer
from edgekube.server.controllers.certificates import controller, signers
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from tests.support.controllers.certificates import CLIENT, SignerHarness, pkcs10, request

NODE = pki.Subject(name="system:node:one", organizations=("system:nodes",))
SERVER = ("digital signature", "server auth")
SAN = pki.Subject(name=NODE.name, organizations=NODE.organizations, hosts=("one", "10.0.0.1"))


@pytest.mark.parametrize(
    ("signer_name", "subject", "usages", "message"),
    [
        (signers.API_CLIENT, pki.Subject(name="bob"), CLIENT, ""),
        (signers.API_CLIENT, pki.Subject(name="bob"), SERVER, "usages did not match client auth"),
        (signers.API_CLIENT, pki.Subject(name="bob", uid="1"), CLIENT, "subject must not have a UID"),
        (signers.KUBELET_CLIENT, NODE, CLIENT, ""),
        (signers.KUBELET_CLIENT, NODE, (*CLIENT, "key encipherment"), ""),
        (signers.KUBELET_CLIENT, NODE, ("client auth",), "usages did not match client auth"),
        (signers.KUBELET_CLIENT, SAN, CLIENT, "subject alternative names are not allowed"),
        (
            signers.KUBELET_CLIENT,
            pki.Subject(name=NODE.name),
            CLIENT,
            "subject organization is not system:nodes",
        ),
        (signers.KUBELET_SERVING, SAN, SERVER, ""),
        (signers.KUBELET_SERVING, NODE, SERVER, "DNS or IP subjectAltName is required"),
        (signers.KUBELET_SERVING, SAN, CLIENT, "usages did not match server auth"),
    ],
)
def test_each_csr_signer_enforces_its_subject_and_usage_rules(signer_name, subject, usages, message):
    request_info = parse_request(pkcs10(subject))
    assert signers.SIGNER_RULES[signer_name](request_info, frozenset(usages)) == message


def test_permissions_for_auto_approving_a_kubelet_client_csr_depend_on_the_requesting_user():
    request_info = parse_request(pkcs10(NODE))
    own = request("a", NODE, signers.KUBELET_CLIENT, CLIENT, username=NODE.name)
    other = request("a", NODE, signers.KUBELET_CLIENT, CLIENT, username="system:bootstrap:x")
    assert [permission for permission, _ in signers.auto_approval_permissions(own, request_info)] == [
        "selfnodeclient",
        "nodeclient",
    ]
    assert [permission for permission, _ in signers.auto_approval_permissions(other, request_info)] == [
        "nodeclient"
    ]
    assert (
        signers.auto_approval_permissions(request("a", NODE, signers.API_CLIENT, CLIENT), request_info) == []
    )


@pytest.fixture(scope="module")
def authority():
    return pki.new_authority("test-ca", datetime.now(UTC))


@pytest.fixture
async def harness(api_client, authority):
    harness = SignerHarness(api_client)
    options = ControllerOptions(sign=signer(authority), clock=harness.clock, tick=harness.clock)
    informers = Informers(api_client)
    context = ControllerContext(api_client, informers, options, EventBroadcaster(api_client, harness.clock))
    parts = (controller.build(context), informers)
    tasks = [asyncio.create_task(part.run()) for part in parts]
    yield harness
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_approved_csr_is_signed_with_the_requested_subject_usage_and_lifetime(harness, authority):
    spec = {"expiration_seconds": 3600}
    await harness.client.create(
        CERTIFICATE_SIGNING_REQUESTS,
        request("bob", pki.Subject(name="bob", organizations=("dev",)), signers.API_CLIENT, CLIENT, **spec),
    )
    await harness.until("bob", "Pending")
    await harness.approve("bob")
    issued = await harness.until("bob", "Issued")
    pem = base64.b64decode(issued.status.certificate)
    assert pki.is_issued_by(pem, authority.certificate)
    certificate = x509.load_pem_x509_certificate(pem)
    assert certificate.subject.rfc4514_string() == "CN=bob,O=dev"
    usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.CLIENT_AUTH]
    remaining_seconds = (certificate.not_valid_after_utc - datetime.now(UTC)).total_seconds()
    assert 3000 < remaining_seconds <= 3600
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


async def test_deleted_csr_is_not_signed_while_a_finalizer_keeps_it(harness):
    for name in ("deleted", "kept"):
        csr = request(name, pki.Subject(name="bob"), signers.API_CLIENT, CLIENT)
        await harness.client.create(CERTIFICATE_SIGNING_REQUESTS, csr)
    finalizer = {"metadata": {"finalizers": ["example.com/stay"]}}
    await harness.client.patch(CERTIFICATE_SIGNING_REQUESTS, Key("", "deleted"), finalizer)
    await harness.client.delete(CERTIFICATE_SIGNING_REQUESTS, Key("", "deleted"))
    for name in ("deleted", "kept"):
        await harness.approve(name)
    await harness.until("kept", "Issued")
    await harness.until("deleted", "Approved")


async def test_approved_csr_that_violates_the_signer_rules_is_marked_failed(harness):
    wrong = request("wrong", NODE, signers.KUBELET_SERVING, SERVER)
    await harness.client.create(CERTIFICATE_SIGNING_REQUESTS, wrong)
    await harness.approve("wrong")
    failed = await harness.until("wrong", "Failed")
    assert failed.status.conditions[-1].message == "DNS or IP subjectAltName is required"
    assert failed.status.conditions[-1].reason == "SignerValidationFailure"


async def test_kubelet_csr_is_auto_approved_only_with_the_rbac_permission(harness, api_server):
    group = "rbac.authorization.k8s.io"
    role = "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient"
    await harness.client.create(
        CLUSTER_ROLE_BINDINGS,
        rbac_v1.ClusterRoleBinding(
            metadata=meta_v1.ObjectMeta(name="renew"),
            role_ref=rbac_v1.RoleRef(api_group=group, kind="ClusterRole", name=role),
            subjects=(rbac_v1.Subject(kind="User", name=NODE.name, api_group=group),),
        ),
    )
    await harness.client.list(CLUSTER_ROLE_BINDINGS)
    own = request("own", NODE, signers.KUBELET_CLIENT, CLIENT)
    two = pki.Subject(name="system:node:two", organizations=("system:nodes",))
    other = request("other", two, signers.KUBELET_CLIENT, CLIENT)
    # Create the unauthorized request first, so that the controller has processed it by the final check.
    second = Client(api_server.local(User(two.name, (*NODE.organizations, "system:authenticated"))))
    await second.create(CERTIFICATE_SIGNING_REQUESTS, other)
    kubelet = Client(api_server.local(User(NODE.name, (*NODE.organizations, "system:authenticated"))))
    await kubelet.create(CERTIFICATE_SIGNING_REQUESTS, own)
    issued = await harness.until("own", "Issued")
    assert issued.status.conditions[0].reason == "AutoApproved"
    await harness.until("other", "Pending")


async def test_issued_csr_is_deleted_after_an_hour(harness):
    await harness.client.create(
        CERTIFICATE_SIGNING_REQUESTS, request("old", pki.Subject(name="x"), signers.API_CLIENT, CLIENT)
    )
    await harness.approve("old")
    await harness.until("old", "Issued")
    harness.clock_offset_seconds = 3700.0
    touched = {"metadata": {"labels": {"a": "b"}}}
    await harness.client.patch(CERTIFICATE_SIGNING_REQUESTS, Key("", "old"), touched)
    with pytest.raises(NotFound):
        await harness.until("old", "Nothing")


def test_time_of_the_last_state_change_of_a_csr_comes_from_its_approved_condition():
    condition = certificates_v1.CertificateSigningRequestCondition(
        type="Approved", status="True", last_update_time=format_time(100)
    )
    csr = request("a", NODE, signers.API_CLIENT, CLIENT)
    status = certificates_v1.CertificateSigningRequestStatus(conditions=(condition,), certificate="x")
    assert signers.state_since(msgspec.structs.replace(csr, status=status)) == format_time(100)
    assert key_of(csr) == Key("", "a")
