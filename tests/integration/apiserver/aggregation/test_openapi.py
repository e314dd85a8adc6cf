"""Tests that kubectl can use the OpenAPI documents of an extension API server."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.apiserver.extension_openapi import (
    PATH,
    offer_v2,
    offer_v3,
)
from tests.support.apiserver.extension_server import (
    register_api_service,
    until,
)


@pytest.mark.parametrize("offer", [offer_v3, offer_v2])
async def test_kubectl_explain_describes_a_resource_of_an_extension_server(extended, wardle, tmp_path, offer):
    offer(wardle)
    await register_api_service(extended, wardle)

    async def is_published():
        return PATH in (await extended.get("/openapi/v3"))["paths"]

    await until(is_published)
    # kubectl does not send a token without TLS, so anonymous requests must be allowed.
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}
    subject = {"kind": "Group", "name": "system:unauthenticated", "apiGroup": "rbac.authorization.k8s.io"}
    await extended.post(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        {"metadata": {"name": "all"}, "roleRef": role, "subjects": [subject]},
    )
    kubectl = Path(sys.executable).with_name("kubectl")
    process = await asyncio.create_subprocess_exec(
        kubectl,
        "--kubeconfig=/dev/null",
        f"--cache-dir={tmp_path}",
        f"--server={extended.session._base_url}",
        "explain",
        "flunders.spec",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    text = (await asyncio.wait_for(process.communicate(), 50))[0].decode()
    assert process.returncode == 0, text
    assert "Reference to another flunder." in text
