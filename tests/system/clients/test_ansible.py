"""Ansible's collection kubernetes.core (`make system-test SUITE=clients`)."""

import os
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.client_fixtures import _others_leftovers, cluster, world
from tests.system.clients.installed import INSTALLED

__all__ = ["_others_leftovers", "cluster", "world"]


@pytest.fixture
def collections(tmp_path):
    """The one collection, out of the package that has a hundred."""
    with zipfile.ZipFile(max(INSTALLED.glob("ansible-*.whl"))) as wheel:
        wheel.extractall(tmp_path, [name for name in wheel.namelist() if "/kubernetes/core/" in name])
    return tmp_path


@pytest.mark.timeout(600)
async def test_a_deployment_from_creation_to_deletion(world, collections):
    env = {
        **os.environ,
        "K8S_AUTH_KUBECONFIG": str(world.config),
        "ANSIBLE_COLLECTIONS_PATH": str(collections),
        "ANSIBLE_HOME": str(collections),
        "TMPDIR": str(collections),
        "LC_ALL": "C.UTF-8",
    }
    program = Path(sys.executable).with_name("ansible-playbook")
    playbook = Path(__file__).with_name("kubernetes_core.yml")
    assert "ok=7    changed=5" in await world.run(program, playbook, env=env, seconds=550)
