"""Tests `edgekube status --support-bundle` with a real API server, and without any server."""

import asyncio
import base64

import pytest

from edgekube.cli.main import run
from edgekube.cli.session import Session
from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from tests.support.client_fixtures import cluster
from tests.support.kubeconfig import write_kubeconfig
from tests.support.ports import free_port

__all__ = ["cluster"]

CANARY = "open the first window"
"""The text filter knows these words, so only the selection of fields can keep them out."""
REVERSED_CANARY = " ".join(reversed(CANARY.split()))
RANDOM_CANARY = "zq8Canary"


def plant_secrets(config):
    metadata = {
        "name": "shop-7d9f",
        "annotations": {"kubectl.kubernetes.io/last-applied-configuration": CANARY},
    }
    container = {
        "name": "main",
        "image": "registry.lan/shop:1",
        "command": [CANARY],
        "args": [CANARY],
        "env": [{"name": "A", "value": CANARY}],
        "livenessProbe": {"httpGet": {"port": 80, "httpHeaders": [{"name": "A", "value": CANARY}]}},
    }
    spec = {
        "containers": [container],
        "initContainers": [{"name": "typo", "image": f"user:{RANDOM_CANARY}@registry.lan/shop:1"}],
        "volumes": [{"name": "v", "csi": {"driver": "d", "volumeAttributes": {"a": CANARY}}}],
    }
    labels = {"app": RANDOM_CANARY}
    template = {"metadata": {"labels": labels}, "spec": spec}
    subject = {"kind": "Pod", "namespace": "default", "name": "shop-7d9f"}
    ended = {"terminated": {"exitCode": 3, "reason": "Error", "message": CANARY}}
    status = {"reason": CANARY, "message": CANARY, "containerStatuses": [{"name": "main", "state": ended}]}
    with RestClient(kubeconfig.load([config])) as client:

        def create(plural, group="api/v1", **fields):
            client.send("POST", f"/{group}/namespaces/default/{plural}", {"metadata": metadata, **fields})

        create("serviceaccounts", metadata={"name": "default"})
        create("secrets", stringData={"url": CANARY})
        create("configmaps", data={"a": CANARY})
        create("pods", spec=spec)
        create("services", spec={"ports": [{"port": 80}]})
        create(
            "deployments", "apis/apps/v1", spec={"selector": {"matchLabels": labels}, "template": template}
        )
        messages = {
            "Unhealthy": CANARY,
            "Failed": f"the registry refused {RANDOM_CANARY}",
            "Flood": "again " * 10_000,
            "Control": REVERSED_CANARY,
        }
        for reason, message in messages.items():
            create(
                "events",
                metadata={"name": reason.lower()},
                involvedObject=subject,
                reason=reason,
                message=message,
            )
        session = Session(client, "default")
        session.patch("/api/v1/namespaces/default/pods/shop-7d9f/status", {"status": status})
        client.send("POST", "/api/v1/nodes", {"metadata": metadata | {"name": "pi9"}})
        session.patch(
            "/api/v1/nodes/pi9/status",
            {"status": {"conditions": [{"type": "Ready", "status": "False", "message": CANARY}]}},
        )


async def test_bundle_from_a_laptop_has_the_objects_but_none_of_their_secrets(cluster, tmp_path):
    await asyncio.to_thread(plant_secrets, cluster.config)
    file = tmp_path / "bundle.txt"
    words = ["status", f"--kubeconfig={cluster.config}", f"--support-bundle={file}"]
    assert await asyncio.to_thread(run, words) == 0
    text = file.read_text()
    for secret in (CANARY, base64.b64encode(CANARY.encode()).decode(), RANDOM_CANARY, "admin-token"):
        assert secret not in text
    assert 100 < text.count("again") < 1000
    for part in (
        '"image": "registry.lan/shop:1"',
        '"exitCode": 3',
        '"reason": "Error"',
        '"creationTimestamp": "2',
        REVERSED_CANARY,
        '"replicas": 1',
        "Failed Pod/default/shop-7d9f (1) the registry refused ***",
        "Unhealthy Pod/default/shop-7d9f",
        "===== Log of node pi9 =====",
    ):
        assert part in text


def test_bundle_from_a_laptop_explains_an_unreachable_server(tmp_path, capsys):
    flag = write_kubeconfig(tmp_path / "config", f"https://127.0.0.1:{free_port()}")
    assert run(["status", flag, "--support-bundle=-"]) == 0
    text = capsys.readouterr().out
    assert "FAIL ConnectionRefused" in text
    assert "===== Pods" not in text


@pytest.mark.root
def test_bundle_of_a_machine_with_damaged_files_and_no_server_has_its_network_and_logs(tmp_path, capsys):
    for name in ("server/admin.kubeconfig", "logs/agent.log"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(f"cannot start: [{RANDOM_CANARY}")
    assert run(["status", f"--data-dir={tmp_path}", "--support-bundle=-"]) == 0
    text = capsys.readouterr().out
    assert RANDOM_CANARY not in text
    for part in ("FAIL ", "MemTotal", "127.0.0.1/8", "===== agent.log =====\ncannot start"):
        assert part in text
