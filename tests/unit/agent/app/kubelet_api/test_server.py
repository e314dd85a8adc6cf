"""Tests how the kubelet port treats retired client CAs and revoked tokens."""

import asyncio
import json
import ssl
from types import SimpleNamespace

import pytest

from edgekube.agent.app.kubelet_api import server as kubelet_api
from edgekube.agent.app.kubelet_api.connections import Request
from edgekube.lib.aio import cancel_and_wait


@pytest.mark.attack("stolen server", "uses the old client CA on a kubelet port after a CA rotation")
async def test_kubelet_api_stops_when_the_old_client_ca_is_retired(monkeypatch):
    monkeypatch.setattr(kubelet_api, "REVIEW_CACHE_SECONDS", 0)
    new = f"{ssl.PEM_HEADER}new"
    both = f"{new}{ssl.PEM_HEADER}old"
    published = [both, both, new]

    async def raw(_method, _path):
        return json.dumps({"data": {"client-ca-file": published.pop(0)}})

    await kubelet_api.wait_for_retired_authority(SimpleNamespace(raw=raw), both)
    assert published == []


class ReviewingApi:
    """An API server that counts TokenReviews and allows every SubjectAccessReview."""

    def __init__(self):
        self.is_token_valid = True
        self.token_reviews = 0

    async def raw(self, _method, _path, *, body):
        is_token_review = json.loads(body)["kind"] == "TokenReview"
        self.token_reviews += is_token_review
        await asyncio.sleep(0)
        authentication = {"authenticated": self.is_token_valid, "user": {"username": "ann"}}
        return json.dumps({"status": authentication if is_token_review else {"allowed": True}}).encode()


def request_with_token():
    return Request(
        method="GET",
        target="/healthz",
        authorization="Bearer leaked",
        address="127.0.0.2",
        certificate={},
        transport=None,
    )


@pytest.fixture
def without_review_cache(monkeypatch):
    monkeypatch.setattr(kubelet_api, "REVIEW_CACHE_SECONDS", 0)


@pytest.mark.attack("LAN host", "floods the audit log through a kubelet port with a revoked token")
@pytest.mark.usefixtures("without_review_cache")
@pytest.mark.parametrize("disconnects", [False, True])
async def test_reviews_of_a_revoked_token_are_rate_limited(disconnects):
    api = ReviewingApi()
    handler = kubelet_api.KubeletApi(api, "pi", open_stream=None)
    # A known token can be reviewed more often than the 20 times that an unknown token is allowed.
    for _ in range(25):
        assert (await handler.serve(request_with_token())).status == 200
    api.is_token_valid = False
    for _ in range(200):
        task = asyncio.create_task(handler.serve(request_with_token()))
        if disconnects:
            await asyncio.sleep(0)
            await cancel_and_wait(task)
        else:
            assert (await task).status in {401, 429}
    assert api.token_reviews < 50
    assert (await handler.serve(request_with_token())).status == 429
