"""Tests of each condition under which a bearer token stops being valid."""

import base64
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS, SERVICE_ACCOUNTS
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig, ServiceAccountTokens
from edgekube.apiserver.authn.token_file import TokenFileAuthenticator
from edgekube.apiserver.authn.tokens import BootstrapTokenAuthenticator, StaticTokenAuthenticator
from edgekube.apiserver.base.user import User
from edgekube.lib import pki
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named

NOW = datetime(2026, 1, 1, tzinfo=UTC)
CONFIG = ServiceAccountTokenConfig(key=pki.new_key(), issuer="cluster", audiences=("api",))
REFERENCE = {"name": "x", "uid": "uid-x"}


@pytest.mark.parametrize(
    ("fields", "changes"),
    [
        ({"token-secret": "b" * 16}, {}),
        ({"token-id": "other1"}, {}),
        ({"usage-bootstrap-authentication": "false"}, {}),
        ({"expiration": "2026-01-01T00:00:00Z"}, {}),
        ({"expiration": "never"}, {}),
        ({"uses": "1", "used-by": "pi"}, {}),
        ({"uses": "many"}, {}),
        ({"auth-extra-groups": "system:bootstrappers:a,system:masters"}, {}),
        ({}, {"type": "Opaque"}),
        ({}, DELETED),
    ],
)
async def test_unusable_bootstrap_token_is_refused(fields, changes):
    async def user_of(fields, changes):
        fields = {
            "token-id": "abcdef",
            "token-secret": "a" * 16,
            "usage-bootstrap-authentication": "true",
        } | fields
        data = {name: base64.b64encode(value.encode()).decode() for name, value in fields.items()}
        secret = named(
            "bootstrap-token-abcdef", "kube-system", type="bootstrap.kubernetes.io/token", data=data
        )
        authenticator = BootstrapTokenAuthenticator(
            FixedObjects((SECRETS, changed(secret, changes))), lambda: NOW
        )
        return await authenticator.authenticate(Credentials(token="abcdef." + "a" * 16))

    assert await user_of({}, {})
    assert await user_of(fields, changes) is None


async def service_account_user(*objects, config=CONFIG, bound=None, age_seconds=0):
    issuer = ServiceAccountTokens(config, FixedObjects(), lambda: NOW - timedelta(seconds=age_seconds))
    token = issuer.issue("a", REFERENCE, seconds=600, bound=bound)
    reader = FixedObjects((SERVICE_ACCOUNTS, named("x", "a")), *objects)
    return await ServiceAccountTokens(CONFIG, reader, lambda: NOW).authenticate(Credentials(token=token))


async def test_expired_or_foreign_service_account_token_is_refused():
    assert (await service_account_user(age_seconds=500)).expires == pytest.approx(
        NOW.timestamp() + 100, abs=50
    )
    assert await service_account_user(age_seconds=700) is None
    for changes in ({"issuer": "other"}, {"audiences": ("vault",)}, {"key": pki.new_key()}):
        assert await service_account_user(config=replace(CONFIG, **changes)) is None, changes


@pytest.mark.parametrize("changes", [DELETED, {"metadata.uid": "successor"}])
@pytest.mark.parametrize("resource", [SERVICE_ACCOUNTS, PODS, SECRETS, NODES])
async def test_service_account_token_ends_with_the_object_that_it_is_bound_to(resource, changes):
    obj = named("x", "a" if resource.namespaced else "")
    bound = {resource.kind.lower(): REFERENCE}
    assert await service_account_user((resource, obj), bound=bound)
    assert await service_account_user((resource, changed(obj, changes)), bound=bound) is None


async def test_deleting_the_token_file_revokes_its_tokens(tmp_path):
    file = tmp_path / "tokens"
    file.write_text("secret,ann,1\n#old,joe,2\n")
    authenticator = TokenFileAuthenticator(file, iter(range(0, 1000, 10)).__next__)
    assert await authenticator.authenticate(Credentials(token="secret"))
    assert await authenticator.authenticate(Credentials(token="#old")) is None
    file.unlink()
    assert await authenticator.authenticate(Credentials(token="secret")) is None


async def test_token_file_that_is_moved_back_is_valid_again(tmp_path):
    file = tmp_path / "tokens"
    file.write_text('secret, ann, 1, "a,b,"\n')
    authenticator = TokenFileAuthenticator(file, iter(range(0, 1000, 10)).__next__)
    moved = file.rename(tmp_path / "moved")
    assert await authenticator.authenticate(Credentials(token="secret")) is None
    moved.rename(file)
    user = await authenticator.authenticate(Credentials(token="secret"))
    assert user.groups == ("a", "b", "system:authenticated")


async def test_restoring_the_previous_token_file_revokes_the_newer_tokens(tmp_path):
    file = tmp_path / "tokens"
    file.write_text("old,ann,1\n")
    authenticator = TokenFileAuthenticator(file, iter(range(0, 1000, 10)).__next__)
    previous = file.rename(tmp_path / "previous")
    file.write_text("newer,joe,2\n")
    assert await authenticator.authenticate(Credentials(token="newer"))
    previous.replace(file)
    assert await authenticator.authenticate(Credentials(token="newer")) is None


async def test_empty_static_token_does_not_match_a_request_without_a_token():
    authenticator = StaticTokenAuthenticator({"": User("ann")})
    authenticator.add("secret", User("joe"))
    assert (await authenticator.authenticate(Credentials(token="secret"))).name == "joe"
    assert await authenticator.authenticate(Credentials()) is None


def tokens_with(**changes):
    reader = FixedObjects((SERVICE_ACCOUNTS, named("x", "a")))
    return ServiceAccountTokens(replace(CONFIG, **changes), reader, lambda: NOW)


async def test_token_of_the_previous_key_is_valid_only_during_the_rotation():
    credentials = Credentials(token=tokens_with().issue("a", REFERENCE, seconds=600))
    new_key = pki.new_key()
    assert await tokens_with(key=new_key, other_key=CONFIG.key).authenticate(credentials)
    assert await tokens_with(key=new_key).authenticate(credentials) is None


def test_reported_expiry_is_the_end_of_the_lifetime():
    assert tokens_with().expiry(600) == datetime(2026, 1, 1, 0, 10, tzinfo=UTC)


@pytest.mark.parametrize(("audience", "limit"), [("short", 2), ("long" * 1000, 0)], ids=["short", "long"])
async def test_verified_tokens_use_limited_memory(monkeypatch, audience, limit):
    monkeypatch.setattr("edgekube.apiserver.authn.service_accounts.MAX_CACHED_TOKENS", 2)
    tokens = tokens_with(audiences=(audience,))
    for _ in range(3):
        assert await tokens.authenticate(Credentials(token=tokens.issue("a", REFERENCE, seconds=600)))
    assert len(tokens._verified) <= limit
