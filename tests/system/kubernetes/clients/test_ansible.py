"""Tests the API server with Ansible's real kubernetes.core collection."""

import os
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.client_fixtures import _ignore_leaked_client_sockets, cluster, controlled_cluster
from tests.system.kubernetes.clients.installed import INSTALLED

__all__ = ["_ignore_leaked_client_sockets", "cluster", "controlled_cluster"]


@pytest.fixture
def collections(tmp_path):
    """Extract only kubernetes.core from the `ansible` wheel, which has about a hundred collections."""
    with zipfile.ZipFile(max(INSTALLED.glob("ansible-*.whl"))) as wheel:
        wheel.extractall(tmp_path, [name for name in wheel.namelist() if "/kubernetes/core/" in name])
    return tmp_path


@pytest.mark.timeout(600)
async def test_ansible_kubernetes_core_manages_deployment_from_creation_to_deletion(
    controlled_cluster, collections
):
    env = {
        **os.environ,
        "K8S_AUTH_KUBECONFIG": str(controlled_cluster.config),
        "ANSIBLE_COLLECTIONS_PATH": str(collections),
        "ANSIBLE_HOME": str(collections),
        "TMPDIR": str(collections),
        "LC_ALL": "C.UTF-8",
    }
    program = Path(sys.executable).with_name("ansible-playbook")
    playbook = Path(__file__).with_name("kubernetes_core.yml")
    assert "ok=7    changed=5" in await controlled_cluster.run(program, playbook, env=env, seconds=550)
