"""Tests of authentication with certificates and tokens, and of the built-in authorization rules."""

import base64
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from edgekube.api.errors import Forbidden, Unauthorized
from edgekube.apiserver.authn.authenticator import AuthenticatorChain, Credentials, credentials_of
from edgekube.apiserver.authn.certificates import CertificateAuthenticator
from edgekube.apiserver.authn.impersonation import impersonated_user
from edgekube.apiserver.authn.jwt import InvalidToken, TokenSigner
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig, ServiceAccountTokens
from edgekube.apiserver.authn.tokens import BootstrapTokenAuthenticator, StaticTokenAuthenticator
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain, BuiltInAuthorizer
from edgekube.apiserver.base.user import ANONYMOUS, User

NOW = datetime(2026, 1, 1, tzinfo=UTC)
JOE = User("joe", ("system:authenticated",))
ROOT = User("root", ("system:masters",))


class FakeStorage:
    """A fake storage whose objects are passed as keyword arguments named `<plural>_<name>`."""

    def __init__(self, **objects):
        self.objects = objects

    async def find(self, resource, key):
        return self.objects.get(f"{resource.plural}_{key.name}".replace("-", "_"))

    async def find_as(self, resource, key, *, shape):
        return msgspec.convert(await self.find(resource, key), shape | None)


def test_only_bearer_tokens_are_read_from_the_authorization_header():
    assert credentials_of({"authorization": "Bearer abc"}, None) == Credentials(token="abc")
    assert credentials_of({"authorization": "Basic abc"}, None) == Credentials()


async def test_client_certificate_subject_provides_user_and_groups():
    subject = ((("commonName", "ann"),), (("organizationName", "a"),), (("organizationName", "b"),))
    validity = {"notBefore": "Jan  1 00:00:00 2020 GMT", "notAfter": "Jan  1 00:00:00 2100 GMT"}
    credentials = Credentials(certificate={"subject": subject, **validity})
    user = await CertificateAuthenticator().authenticate(credentials)
    assert user.expires == 4102444800
    assert (user.name, user.groups) == ("ann", ("a", "b", "system:authenticated"))
    assert await CertificateAuthenticator().authenticate(Credentials()) is None


async def test_authenticator_chain_accepts_known_tokens_and_rejects_unknown_ones():
    chain = AuthenticatorChain([StaticTokenAuthenticator({"t": User("tom", ("g",))})])
    user = await chain.user_of(Credentials(token="t"))
    assert (user.name, user.groups) == ("tom", ("g", "system:authenticated"))
    assert await chain.user_of(Credentials()) is ANONYMOUS
    with pytest.raises(Unauthorized):
        await chain.user_of(Credentials(token="x"))


def bootstrap_secret(**data):
    values = {
        "token-id": "abcdef",
        "token-secret": "0123456789abcdef",
        "usage-bootstrap-authentication": "true",
        **data,
    }
    encoded = {name: base64.b64encode(text.encode()).decode() for name, text in values.items()}
    return {"metadata": {}, "type": "bootstrap.kubernetes.io/token", "data": encoded}


@pytest.mark.parametrize(
    ("token", "data", "is_valid"),
    [
        ("abcdef.0123456789abcdef", {}, True),
        ("abcdef.0123456789abcdee", {}, False),
        ("other1.0123456789abcdef", {}, False),
        ("abcdef.0123456789abcdef", {"expiration": "2026-01-01T00:00:01Z"}, True),
        ("abcdef.0123456789abcdef", {"expiration": "2026-01-01T00:00:00Z"}, False),
        ("abcdef.0123456789abcdef", {"expiration": "soon"}, False),
        ("abcdef.0123456789abcdef", {"uses": "1", "used-by": "a"}, False),
        ("abcdef.0123456789abcdef", {"usage-bootstrap-authentication": "false"}, False),
    ],
)
async def test_bootstrap_token_must_match_an_unexpired_and_usable_secret(token, data, is_valid):
    objects = FakeStorage(secrets_bootstrap_token_abcdef=bootstrap_secret(**data))
    user = await BootstrapTokenAuthenticator(objects, lambda: NOW).authenticate(Credentials(token=token))
    assert (user is not None) == is_valid
    if user:
        assert (user.name, user.groups) == ("system:bootstrap:abcdef", ("system:bootstrappers",))


async def authenticate_bootstrap_token(secret):
    authenticator = BootstrapTokenAuthenticator(
        FakeStorage(secrets_bootstrap_token_abcdef=secret), lambda: NOW
    )
    return await authenticator.authenticate(Credentials(token="abcdef.0123456789abcdef"))


async def test_bootstrap_token_is_rejected_while_its_secret_is_being_deleted():
    secret = bootstrap_secret()
    assert await authenticate_bootstrap_token(secret) is not None
    secret["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z"
    assert await authenticate_bootstrap_token(secret) is None


async def test_bootstrap_token_grants_only_bootstrapper_groups():
    allowed = bootstrap_secret(**{"auth-extra-groups": "system:bootstrappers:a"})
    user = await authenticate_bootstrap_token(allowed)
    assert user.groups == ("system:bootstrappers", "system:bootstrappers:a")
    forbidden = bootstrap_secret(**{"auth-extra-groups": "system:bootstrappers:a,system:masters"})
    assert await authenticate_bootstrap_token(forbidden) is None


def test_jwt_verification_rejects_forged_and_malformed_tokens(signing_key):
    signer = TokenSigner(signing_key)
    token = signer.sign({"sub": "x"})
    assert signer.verify(token) == {"sub": "x"}
    head, _, signature = token.split(".")
    forged = base64.urlsafe_b64encode(b'{"sub":"y"}').decode().rstrip("=")
    for bad in (f"{head}.{forged}.{signature}", "a.b.c", "", f"{token}x", token[:-4]):
        with pytest.raises(InvalidToken):
            signer.verify(bad)


@pytest.mark.parametrize(
    ("elapsed_seconds", "uid", "audiences", "is_valid"),
    [
        (0, "u1", ("api",), True),
        (600, "u1", ("api",), False),
        (0, "u2", ("api",), False),
        (0, "u1", ("other",), False),
    ],
)
@pytest.mark.parametrize("step", [0, 86400, -86400], ids="clock set by {}".format)
async def test_service_account_token_validation_is_correct_when_the_system_clock_jumps(
    signing_key, elapsed_seconds, uid, audiences, is_valid, step
):
    clock = [NOW]
    tick = [0.0]
    config = ServiceAccountTokenConfig(key=signing_key, issuer="me", audiences=("api",))
    tokens = ServiceAccountTokens(
        config,
        FakeStorage(serviceaccounts_sa={"metadata": {"uid": uid}}),
        lambda: clock[0],
        tick=lambda: tick[0],
    )
    token = tokens.issue("ns", {"name": "sa", "uid": "u1"}, seconds=600, audiences=audiences)
    clock[0] += timedelta(seconds=elapsed_seconds + step)
    tick[0] += elapsed_seconds
    user = await tokens.authenticate(Credentials(token=token))
    assert (user is not None) == is_valid
    if user:
        assert user.name == "system:serviceaccount:ns:sa"
    assert await tokens.authenticate(Credentials(token=token)) == user, "the cached result should be the same"


def test_system_masters_may_impersonate_and_ordinary_users_may_not():
    headers = {"impersonate-user": "joe", "impersonate-group": "a\nb", "impersonate-extra-x": "y"}
    authorizer = AuthorizerChain([BuiltInAuthorizer()])
    action = AccessRequest(verb="get", path="/version")
    user = impersonated_user(ROOT, headers, authorizer, action=action)
    assert (user.name, user.groups) == ("joe", ("a", "b", "system:authenticated"))
    assert user.extra == {"x": ("y",)}
    with pytest.raises(Forbidden):
        impersonated_user(JOE, headers, authorizer, action=action)
    assert impersonated_user(JOE, {}, authorizer, action=action) is JOE


PODS = AccessRequest(verb="list", plural="pods", namespace="default")


@pytest.mark.parametrize(
    ("user", "access", "allowed"),
    [
        (ROOT, PODS, True),
        (User("system:kube-scheduler"), PODS, True),
        (JOE, PODS, False),
        (ANONYMOUS, AccessRequest(verb="get", path="/healthz"), True),
        (ANONYMOUS, AccessRequest(verb="get", path="/version"), True),
        (ANONYMOUS, AccessRequest(verb="get", path="/metrics"), False),
        (ANONYMOUS, AccessRequest(verb="get", path="/apis"), False),
        (JOE, AccessRequest(verb="get", path="/apis/apps/v1"), True),
        (JOE, AccessRequest(verb="get", path="/versions"), False),
        (JOE, AccessRequest(verb="get", path="/metrics"), False),
        (JOE, AccessRequest(verb="create", group="authentication.k8s.io", plural="selfsubjectreviews"), True),
        (JOE, AccessRequest(verb="create", group="authentication.k8s.io", plural="tokenreviews"), False),
    ],
)
def test_built_in_authorizer_allows_only_the_default_permissions(user, access, allowed):
    chain = AuthorizerChain([BuiltInAuthorizer(frozenset({"system:kube-scheduler"}))])
    assert chain.allows(user, access) is allowed


@pytest.mark.parametrize(
    ("path", "message"),
    [
        (
            "/api/v1/namespaces/default/pods",
            (
                'pods is forbidden: User "joe" cannot list resource "pods" in API group "" in the '
                'namespace "default"'
            ),
        ),
        (
            "/apis/apps/v1/namespaces/x/deployments/d",
            (
                'deployments.apps "d" is forbidden: '
                'User "joe" cannot get resource "deployments" in API group "apps" '
                'in the namespace "x"'
            ),
        ),
        (
            "/api/v1/nodes",
            (
                'nodes is forbidden: User "joe" cannot list resource "nodes" in API group "" at the '
                "cluster scope"
            ),
        ),
        ("/metrics", 'forbidden: User "joe" cannot get path "/metrics"'),
    ],
)
async def test_forbidden_messages_match_kubernetes(api, path, message):
    status = await api.get(path, code=403, user=JOE)
    assert (status["reason"], status["message"]) == ("Forbidden", message)


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        ({"user": "a"}, "spec.resourceAttributes"),
        ({"resourceAttributes": {"verb": "get", "resource": "pods"}}, "spec.user"),
        (
            {"groups": ["a"], "resourceAttributes": {"verb": "get"}, "nonResourceAttributes": {"path": "/"}},
            "spec.nonResourceAttributes",
        ),
    ],
)
async def test_invalid_subject_access_review_is_rejected(api, spec, field):
    path = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
    status = await api.post(path, {"spec": spec}, code=422)
    assert status["message"].startswith('SubjectAccessReview.authorization.k8s.io "" is invalid: ')
    assert [cause["field"] for cause in status["details"]["causes"]] == [field]
