"""Tests that `edgekube image` on the host reaches the agent in the sandbox of `edgekube up`."""

from pathlib import Path

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.root, pytest.mark.timeout(240)]


def test_pod_waiting_for_image_starts_after_image_import(cluster, k, tmp_path):
    def image(*args):
        return cluster.edgekube("image", *args, "--data-dir", str(cluster.options.data_dir))

    def waiting_reason():
        return k("get", "pod", "app", "-o", "jsonpath={.status.containerStatuses[0].state.waiting.reason}")

    name = "127.0.0.1:1/imported"
    k("run", "app", f"--image={name}", '--overrides={"spec": {"terminationGracePeriodSeconds": 1}}')
    eventually(lambda: "ImagePull" in waiting_reason(), "the pull fails")
    write_archive(
        tmp_path / "app.tar",
        f"{name}:latest",
        binary=Path("/bin/busybox"),
        applets=("sleep",),
        command=("sleep", "1000"),
        architecture=goarch(),
    )
    assert image("import", str(tmp_path / "app.tar")).stdout.startswith(f"Imported {name}:latest")
    k.wait_for_pod("app")
    assert "is in use by pod" in image("rm", name).stderr
    k.delete(core.PODS, "app")
    eventually(lambda: image("rm", name).returncode == 0, "the image is removed")
    assert name not in image("ls").stdout
