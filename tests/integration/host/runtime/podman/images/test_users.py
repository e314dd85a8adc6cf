"""Test the handling of a pod's /etc/passwd and /etc/group, which Podman would read as root.

The files may come from the image or from a volume, or change while the container runs.
"""

import asyncio
import os

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError, InvalidContainerSpec
from edgekube.host.runtime.podman.images.users import MAX_BYTES, account_of
from edgekube.host.runtime.podman.private_files import oci_runtime
from edgekube.host.runtime.podman.translate import image
from edgekube.host.runtime.spec import ContainerSecurityContext, Mount
from edgekube.lib.filesystem.mounts import mount_overlay, unmount
from tests.support.runtime.podman_node import SLEEP, node, text

__all__ = ["node"]
pytestmark = [
    pytest.mark.root,
    pytest.mark.attack("pod", "makes Podman read a malicious /etc/passwd as root"),
]
UNKNOWN_USER = ContainerSecurityContext(user="1234", groups=(9,))


@pytest.mark.parametrize("name", ["passwd", "group"])
@pytest.mark.parametrize("target", ["/pipe", "../../../pipe", "missing/../../pipe", "mtab", "/huge", "/loop"])
def test_passwd_or_group_file_is_rejected_if_it_links_to_a_fifo_or_a_huge_file_or_a_symlink_loop(
    tmp_path, name, target
):
    (tmp_path / "etc").mkdir()
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "huge").write_bytes(bytes(MAX_BYTES + 1))
    (tmp_path / "loop").symlink_to("loop")
    assert account_of(tmp_path, "").home == "/"
    (tmp_path / "etc" / name).symlink_to(target)
    with pytest.raises(OSError, match=f"/etc/{name} "):
        account_of(tmp_path, "")


def test_container_home_directory_is_found_by_user_name_or_uid_across_symlinks_and_image_layers(tmp_path):
    layers = [tmp_path / f"{number:064}" for number in range(127)]
    for layer in layers:
        (layer / "etc").mkdir(parents=True)
    (layers[0] / "etc/passwd").symlink_to("/users")
    (layers[-1] / "users").write_text("root:x:0:0::/root:\napp:x:7:7::/app:\n")
    mount_overlay(tmp_path / "root", list(map(str, layers)))
    try:
        homes = [account_of(tmp_path / "root", user)[:2] for user in ("", "app:x", "7", "8")]
    finally:
        unmount(tmp_path / "root")
    assert homes == [("/root", "0"), ("/app", "7"), ("/app", "7"), ("/", "")]


async def test_image_whose_etc_group_is_fifo_is_rejected(node):
    container, _ = await node.run_to_exit("sh", "-c", "busybox rm /etc/group; busybox mkfifo /etc/group")
    node.machine.podman("commit", "-q", container.id, "localhost/pipe:1")
    with pytest.raises(InvalidContainerSpec, match="/etc/group must be a regular file"):
        await node.runtime.containers.create(node.spec(image="localhost/pipe:1"))


def test_image_with_too_many_volumes_is_marked_unsafe():
    volumes = {f"/{number}": {} for number in range(2048)}
    assert "volumes" in image({"Id": "a", "Size": 1, "Config": {"Volumes": volumes}}).unsafe


async def test_passwd_symlink_in_volume_is_not_resolved_on_host(node, tmp_path):
    (tmp_path / "secret").write_text("x:x:1234:4711::/of-the-node:\n")
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").symlink_to(tmp_path / "secret")
    mounts = (Mount(source=str(tmp_path / "etc"), target="/etc"),)
    _, output = await node.run_to_exit("sh", "-c", "id -g; echo $HOME", mounts=mounts, security=UNKNOWN_USER)
    assert output == "0\n/\n"


async def test_fifos_mounted_as_passwd_and_group_do_not_block_container_start(node, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    mounts = tuple(
        Mount(source=str(tmp_path / "pipe"), target=f"/etc/{name}") for name in ("passwd", "group")
    )
    security = ContainerSecurityContext(user="1234:5", groups=(9,), read_only_root=True)
    line = "test -p /etc/passwd -a -p /etc/group"
    assert (await node.run_to_exit("sh", "-c", line, mounts=mounts, security=security))[0].exit_code == 0


@pytest.mark.parametrize("tty", [False, True])
async def test_exec_works_after_pod_replaces_passwd_and_group_with_fifos(node, tty):
    line = "cd /etc; busybox rm passwd group; busybox mkfifo passwd group; echo ready; sleep 1000"
    container, spec = await node.run("sh", "-c", line)
    while "ready" not in text(spec.log_path):
        await asyncio.sleep(0.02)
    command = ["sh", "-c", "sleep 1000 & echo -n here >/dev/stdout; exit 3"]
    session = await node.runtime.sessions.exec(container, command, stdin=False, tty=tty)
    assert await session.read() == (1, b"here")
    assert await session.wait() == 3
    await session.close()


async def test_container_start_times_out_when_oci_runtime_hangs(node, tmp_path, monkeypatch):
    hanging_runtime = tmp_path / "held"
    hanging_runtime.write_text('#!/bin/sh\ncase "$*" in *create*) kill -STOP $$ ;; esac\n')
    hanging_runtime.chmod(0o755)
    container = await node.runtime.containers.create(node.spec(*SLEEP))
    paths = node.machine.paths
    with monkeypatch.context() as patch:
        patch.setattr(oci_runtime, "CREATE_TIMEOUT_SECONDS", 0.2)
        oci_runtime.write_oci_runtime(
            oci_runtime.oci_runtime_path(paths.data), str(hanging_runtime), run=paths.run
        )
    try:
        with pytest.raises(ContainerRuntimeError, match="timeout: sending signal"):
            await node.runtime.containers.start(container)
    finally:
        node.machine.service.configure()
    assert len(await node.runtime.containers.list()) == 1


async def test_strict_supplemental_groups_policy_takes_only_the_primary_group_from_the_image(node):
    container, _ = await node.run_to_exit(
        "sh", "-c", "echo app:x:7:8::/: >> /etc/passwd; echo more:x:50:app >> /etc/group"
    )
    node.machine.podman("commit", "-q", container.id, "localhost/groups:1")
    strict = ContainerSecurityContext(
        user="7:0", groups=(9,), prefers_login_group=True, has_image_groups=False
    )
    info, output = await node.run_to_exit("id", "-G", image="localhost/groups:1", security=strict)
    assert (output, info.user.uid, info.user.gid) == ("8 9\n", 7, 8)
