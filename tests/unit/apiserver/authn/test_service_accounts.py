"""Tests of ServiceAccount tokens: bound objects, audiences and verification by other services."""

import base64
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils

from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokens
from edgekube.apiserver.base.user import User, service_account

ACCOUNT = "/api/v1/namespaces/default/serviceaccounts/default"
REVIEW = "/apis/authentication.k8s.io/v1/tokenreviews"
BOUND = {
    "Secret": ("/api/v1/namespaces/default/secrets", {}),
    "Node": ("/api/v1/nodes", {}),
}


async def request(api, **spec):
    return (await api.post(f"{ACCOUNT}/token", {"spec": spec}))["status"]["token"]


async def review(api, token, *audiences):
    body = {"spec": {"token": token, "audiences": list(audiences)}}
    return (await api.post(REVIEW, body))["status"]


def decoded(text):
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


@pytest.mark.parametrize("kind", BOUND)
async def test_bound_token_becomes_invalid_when_its_object_is_deleted(api, account, kind):
    path, body = BOUND[kind]
    await api.post(path, {"metadata": {"name": "thing"}, **body})
    reference = {"apiVersion": "v1", "kind": kind, "name": "thing"}
    token = await request(api, boundObjectRef=reference)
    user = (await review(api, token))["user"]
    assert ("authentication.kubernetes.io/node-name" in user.get("extra", {})) == (kind == "Node")
    await api.delete(f"{path}/thing")
    assert not (await review(api, token)).get("authenticated")


async def test_service_account_token_cannot_be_bound_to_an_unsupported_kind(api, account):
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "x"}
    status = await api.post(f"{ACCOUNT}/token", {"spec": {"boundObjectRef": reference}}, code=400)
    assert "cannot bind token" in status["message"]


async def test_token_review_checks_audiences(api, account):
    token = await request(api, audiences=["vault", "other"])
    assert not (await review(api, token)).get("authenticated"), (
        "the token's audiences do not include the API server"
    )
    status = await review(api, token, "vault", "unknown")
    assert (status["authenticated"], status["audiences"]) == (True, ["vault"])
    assert not (await review(api, token, "unknown")).get("authenticated")
    assert not (await review(api, "admin-token", "vault")).get("authenticated")
    assert (await review(api, "admin-token", "api", "vault"))["audiences"] == ["api"]


async def test_service_account_token_can_be_verified_with_the_published_jwks(api, account):
    user = service_account("default", "default", "", {})
    config = await api.get("/.well-known/openid-configuration", user=user)
    assert config["jwks_uri"] == f"{config['issuer']}/openid/v1/jwks"
    [key] = (await api.get("/openid/v1/jwks", user=user))["keys"]
    token = await request(api)
    signed, _, signature = token.rpartition(".")
    assert msgspec.json.decode(decoded(signed.split(".")[0]))["kid"] == key["kid"]
    x, y = (int.from_bytes(decoded(key[part])) for part in "xy")
    raw = decoded(signature)
    der = utils.encode_dss_signature(int.from_bytes(raw[:32]), int.from_bytes(raw[32:]))
    public = ec.EllipticCurvePublicNumbers(x, y, ec.SECP256R1()).public_key()
    public.verify(der, signed.encode(), ec.ECDSA(hashes.SHA256()))
    await api.get("/openid/v1/jwks", code=403, user=User("system:anonymous", ("system:unauthenticated",)))


async def test_local_subject_access_review_is_limited_to_its_namespace(api):
    path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews"
    spec = {"user": "x", "groups": ["system:masters"]}
    attributes = {"verb": "get", "resource": "pods", "namespace": "default"}
    body = {"metadata": {"namespace": "default"}, "spec": {**spec, "resourceAttributes": attributes}}
    assert (await api.post(path, body))["status"]["allowed"] is True
    body["spec"]["resourceAttributes"] = {**attributes, "namespace": "kube-system"}
    await api.post(path, body, code=400)


async def test_static_token_authenticates_its_user(api):
    user = await api.server.services.authentication.user_of(Credentials(token="joe-token"))
    assert user.name == "joe"


async def test_pod_bound_token_includes_credential_id_and_node_identity(api, account, pod):
    node = await api.post("/api/v1/nodes", {"metadata": {"name": "pi"}})
    await api.post("/api/v1/namespaces/default/pods", pod("p", nodeName="pi"))
    token = await request(api, boundObjectRef={"kind": "Pod", "name": "p"})
    await api.delete("/api/v1/nodes/pi")
    extra = {
        key.partition("/")[2]: value for key, (value,) in (await review(api, token))["user"]["extra"].items()
    }
    assert extra["credential-id"] == f"JTI={msgspec.json.decode(decoded(token.split('.')[1]))['jti']}"
    assert (extra["node-name"], extra["node-uid"]) == ("pi", node["metadata"]["uid"])


@pytest.mark.attack("user", "keeps a deleted credential alive with a finalizer")
@pytest.mark.parametrize("kind", BOUND)
async def test_bound_token_is_invalid_once_its_object_is_terminating_even_with_a_finalizer(
    api, account, kind
):
    path, _ = BOUND[kind]
    await api.post(path, {"metadata": {"name": "thing", "finalizers": ["example.com/stay"]}})
    token = await request(api, boundObjectRef={"apiVersion": "v1", "kind": kind, "name": "thing"})
    assert (await review(api, token))["authenticated"]
    await api.delete(f"{path}/thing")
    assert (await review(api, token))["error"] == "the token is not valid"


async def test_terminating_pod_keeps_its_token_until_its_grace_period_is_over(api, account, pod):
    await api.post("/api/v1/namespaces/default/pods", pod("p", nodeName="pi"))
    token = await request(api, boundObjectRef={"kind": "Pod", "name": "p"})
    services = api.server.services
    later = ServiceAccountTokens(
        services.tokens.config, services.registry.storage, lambda: datetime.now(UTC) + timedelta(minutes=2)
    )
    assert await later.authenticate(Credentials(token=token))
    await api.delete("/api/v1/namespaces/default/pods/p")
    assert (await review(api, token))["authenticated"]
    assert not await later.authenticate(Credentials(token=token))
