"""Tests `edgekube token` against an API server over HTTPS."""

import asyncio

import aiohttp
import pytest

from edgekube.cli import main
from edgekube.client import kubeconfig
from edgekube.config.joining.join_tokens import JoinToken
from tests.support.stream_cluster import cluster

__all__ = ["cluster"]

PODS = "/api/v1/namespaces/default/pods"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"


@pytest.mark.attack("joining host", "keeps using a deleted join token")
async def test_deleting_a_token_that_never_expires_ends_its_open_watch(cluster, capsys, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.serving.reauthorization.REVIEW_SECONDS", 3600)

    async def run(*arguments):
        await asyncio.to_thread(main.run, ["token", *arguments, "--kubeconfig", str(cluster.config)])
        return capsys.readouterr().out

    token = JoinToken.parse(await run("create", "--ttl", "0"))
    as_token = {"Authorization": f"Bearer {token.bearer}"}
    binding = {
        "metadata": {"name": "bootstrappers"},
        "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "Group", "name": "system:bootstrappers"}],
    }
    config = kubeconfig.load([cluster.config])
    connector = aiohttp.TCPConnector(ssl=config.ssl_context())
    async with aiohttp.ClientSession(
        config.server, connector=connector, timeout=aiohttp.ClientTimeout(30)
    ) as session:
        async with session.post(BINDINGS, json=binding, headers=config.headers()) as created:
            assert created.status == 201
        async with session.get(f"{PODS}?watch=true", headers=as_token) as watch:
            assert b"ADDED" in await watch.content.readline()
            await run("delete", token.id)
            with pytest.raises(aiohttp.ClientPayloadError):
                await watch.read()
        async with session.get(PODS, headers=as_token) as refused:
            assert refused.status == 401
