"""Tests of validation and signer permissions for ClusterTrustBundles and PodCertificateRequests."""

import pytest

from edgekube.apiserver.base.user import User
from edgekube.lib import pki, pod_pki
from tests.support.pod_signer import SIGNER, authority, issued, verdict

BUNDLES = "/apis/certificates.k8s.io/v1/clustertrustbundles"
REQUESTS = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
OWNER = User("a.io")
OTHER = User("other.io")


@pytest.fixture(autouse=True)
async def signers(api):
    group = {"apiGroups": ["certificates.k8s.io"]}
    for user in (OWNER, OTHER):
        named = {"metadata": {"name": user.name}}
        rules = [
            {**group, "resources": ["*"], "verbs": ["create", "patch"]},
            {
                **group,
                "resources": ["signers"],
                "verbs": ["attest", "sign"],
                "resourceNames": [f"{user.name}/*"],
            },
        ]
        await api.post(f"{RBAC}/clusterroles", {**named, "rules": rules})
        binding = {
            "roleRef": {"kind": "ClusterRole", "name": user.name},
            "subjects": [{"kind": "User", "name": user.name}],
        }
        await api.post(f"{RBAC}/clusterrolebindings", named | binding)
    await api.get(f"{RBAC}/clusterrolebindings")


async def test_cluster_trust_bundle_requires_ca_certificates_and_the_attest_permission(api):
    def bundle(pem, name="a.io:b:1", signer=SIGNER):
        return {"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem}}

    ca = authority()
    leaf = issued(pod_pki.new_request("ED25519")[1])["certificateChain"]
    for wrong in (
        *map(bundle, ("", ca + ca, leaf, ca + pki.new_key().decode())),
        bundle(ca, name="x"),
        bundle(ca, signer=""),
    ):
        await api.post(BUNDLES, wrong, 422)
    await api.post(BUNDLES, bundle(ca), 403, user=OTHER)
    await api.post(BUNDLES, bundle(ca), user=OWNER)
    await api.post(BUNDLES, bundle(ca, name="x", signer=""), user=OTHER)
    await api.patch(f"{BUNDLES}/a.io:b:1", {"metadata": {"labels": {"live": "yes"}}}, 403, user=OTHER)
    await api.patch(f"{BUNDLES}/a.io:b:1", {"spec": {"signerName": None}}, 422, user=OTHER)
    assert len((await api.get(f"{BUNDLES}?fieldSelector=spec.signerName={SIGNER}"))["items"]) == 1


async def test_pod_certificate_request_can_be_issued_only_once_by_its_signer_with_a_matching_certificate(api):
    stub, another = (pod_pki.new_request(kind)[1] for kind in ("ECDSAP384", "ED25519"))
    spec = {f"{whose}{what}": "x" for whose in ("pod", "node", "serviceAccount") for what in ("Name", "UID")}
    for request, code in (("AAAA", 422), (stub, 201)):
        await api.post(
            REQUESTS,
            {"metadata": {"name": "r"}, "spec": {**spec, "signerName": SIGNER, "stubPKCS10Request": request}},
            code,
        )
    await api.patch(f"{REQUESTS}/r", {"spec": {"podName": "y"}}, 422)
    good = issued(stub)
    for status, user, code in (
        (issued(another), OWNER, 422),
        (issued(stub, hours=25), OWNER, 422),
        (good | {"beginRefreshAt": good["notAfter"]}, OWNER, 422),
        (good | verdict("Denied"), OWNER, 422),
        (good, OTHER, 403),
        (good, OWNER, 200),
        (issued(stub, hours=3), OWNER, 422),
    ):
        await api.patch(f"{REQUESTS}/r/status", {"status": status}, code, user=user)
