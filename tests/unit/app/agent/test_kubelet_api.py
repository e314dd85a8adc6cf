"""Tests which client CAs the kubelet port accepts during a CA rotation."""

import ssl
from types import SimpleNamespace

import pytest

from edgekube.app.agent import kubelet_api


@pytest.mark.attack("stolen server", "uses the old client CA on a kubelet port after a CA rotation")
async def test_kubelet_api_stops_when_the_old_client_ca_is_retired(monkeypatch):
    monkeypatch.setattr(kubelet_api, "REVIEW_CACHE_SECONDS", 0)
    new = f"{ssl.PEM_HEADER}new"
    both = f"{new}{ssl.PEM_HEADER}old"
    published = [both, both, new]

    async def get(_resource, _key):
        return SimpleNamespace(data={"client-ca-file": published.pop(0)})

    await kubelet_api.wait_for_retired_authority(SimpleNamespace(get=get), both)
    assert published == []
