"""Tests the path from a denied request to the problem of its workload."""

import asyncio

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS
from edgekube.api.resource import Key
from edgekube.apiserver.base import denials
from edgekube.apiserver.base.user import service_account
from edgekube.client.typed import Client
from edgekube.lib.problems import Problems
from edgekube.server.app.denied_pods import report_denied_pods
from tests.support.served_api import tasks_of


@pytest.mark.looptime
async def test_problem_lasts_until_the_permission_is_granted(api_server, api_client, monkeypatch):
    async def create(resource, **fields):
        tree = {"apiVersion": resource.api_version, "kind": resource.kind, "metadata": {"name": "web"}}
        await api_client.post(resource, Key("default" if resource.namespaced else "", ""), "", tree | fields)

    monkeypatch.setattr(api_server.denials, "_tick", asyncio.get_running_loop().time)
    await create(SERVICE_ACCOUNTS)
    await create(PODS, spec={"serviceAccountName": "web", "containers": [{"name": "c", "image": "i"}]})
    app = Client(api_server.local(service_account("default", "web", "", {denials.POD_NAME_EXTRA: ["web"]})))
    problems = Problems()
    async with tasks_of(report_denied_pods(api_server, problems, client=api_client)):
        for _ in range(3):
            assert not problems.current
            with pytest.raises(Forbidden):
                await app.list(PODS)
            await asyncio.sleep(25)
        (problem,) = problems.current
        assert 'web may not list resource "pods"' in problem.message
        assert not problem.fails_gate
        subjects = [{"kind": "ServiceAccount", "namespace": "default", "name": "web"}]
        await create(
            CLUSTER_ROLE_BINDINGS, roleRef={"kind": "ClusterRole", "name": "cluster-admin"}, subjects=subjects
        )
        await asyncio.sleep(11)
        assert not problems.current
