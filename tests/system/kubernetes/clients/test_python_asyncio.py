"""Tests the API server with `kubernetes.aio`, the asyncio API of the official Python client."""

import pytest
from kubernetes.aio import client, config, watch

from tests.support.client_fixtures import _ignore_leaked_client_sockets
from tests.support.stream_cluster import cluster

__all__ = ["_ignore_leaked_client_sockets", "cluster"]


async def test_python_asyncio_client_can_use_objects_watches_and_logs(cluster):
    async with await config.new_client_from_config(str(cluster.config)) as connection:
        core = client.CoreV1Api(connection)
        created = await core.create_namespaced_config_map(
            "default", {"metadata": {"name": "c"}, "data": {"a": "1"}}
        )
        await core.patch_namespaced_config_map(
            "c", "default", [{"op": "add", "path": "/data/b", "value": "2"}]
        )
        with pytest.raises(client.ApiException, match="Conflict"):
            await core.replace_namespaced_config_map("c", "default", created)
        assert (await core.list_namespaced_config_map("default")).items[0].data == {"a": "1", "b": "2"}
        await core.delete_namespaced_config_map("c", "default")
        since = created.metadata.resource_version
        async with watch.Watch().stream(
            core.list_namespaced_config_map, "default", resource_version=since
        ) as events:
            assert [(await anext(events))["type"] for _ in range(2)] == ["MODIFIED", "DELETED"]
        assert await core.read_namespaced_pod_log("p", "default") == "one\ntwo\n"
