"""Tests the controller that deletes expired bootstrap tokens."""

import base64

import pytest

from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.bootstrap_token_cleaner import TYPE, expiration_time


def token(name, expiration):
    data = {"expiration": base64.b64encode(expiration.encode()).decode()} if expiration else {}
    meta = meta_v1.ObjectMeta(name=name, namespace="kube-system")
    return core_v1.Secret(metadata=meta, type=TYPE, data=data)


@pytest.mark.parametrize(
    ("expiration", "when"), [("", None), ("1970-01-01T00:01:40Z", 100.0), ("no time", 0.0)]
)
def test_bootstrap_token_expiration_is_parsed_and_an_invalid_one_counts_as_expired(expiration, when):
    assert expiration_time(token("t", expiration)) == when


async def test_only_expired_bootstrap_tokens_are_deleted(control_plane):
    await control_plane.client.create(core.SECRETS, token("old", "2020-01-01T00:00:00Z"))
    await control_plane.client.create(core.SECRETS, token("new", "2999-01-01T00:00:00Z"))

    async def gone():
        try:
            await control_plane.client.get(core.SECRETS, Key("kube-system", "old"))
        except NotFound:
            return True
        return False

    await control_plane.eventually(gone)
    await control_plane.client.get(core.SECRETS, Key("kube-system", "new"))
