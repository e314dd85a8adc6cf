"""Tests that kubectl can carry out the remedies for a quarantined object."""

import json

from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from tests.support.served_api import serving
from tests.support.store.damage import damage

MANIFEST = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}})


async def test_kubectl_reports_replaces_and_deletes_a_quarantined_object(schemas, tmp_path):
    async with serving(schemas, tmp_path) as cluster:
        await cluster.kubectl("create", "configmap", "x")
        await damage(cluster.server, CONFIG_MAPS, "x")
        assert 'Warning: configmaps "default/x" is quarantined' in await cluster.kubectl("get", "configmaps")
        await cluster.kubectl("replace", "--validate=false", "-f", "-", stdin=MANIFEST)
        await damage(cluster.server, CONFIG_MAPS, "x")
        await cluster.kubectl("delete", "configmap", "x")
        assert not cluster.server.caches.quarantined
