"""Test volumes in a temporary directory, and the /etc files that every pod gets."""

import math
import os
import stat
from dataclasses import replace

import pytest

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.volumes import etc
from edgekube.agent.kubelet.volumes.atomic import write_files
from edgekube.agent.kubelet.volumes.base import VolumeError, VolumeFile
from edgekube.agent.kubelet.volumes.etc_files import HostFiles
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.state.cluster_cache import ClusterCache
from tests.support.file_damage import DAMAGES
from tests.support.kubelet.volumes import NOW, config, manager, set_up_volumes, token

__all__ = ["config", "manager"]


def visible_files(folder):
    """Return the text and mode of each file that a container sees, by path. Symlinks are followed."""
    found = {}
    for root, _, files in os.walk(folder, followlinks=True):
        for name in files:
            path = os.path.relpath(os.path.join(root, name), folder)
            if not path.startswith(".."):
                with open(os.path.join(root, name), "rb") as file:
                    found[path] = (
                        file.read().decode(),
                        stat.S_IMODE(os.stat(os.path.join(root, name)).st_mode),
                    )
    return found


@pytest.mark.parametrize(
    ("volume", "expected"),
    [
        ({"configMap": {"name": "c"}}, {"a": ("1", 0o644), "b": ("2", 0o644), "bin": ("\x00\x01", 0o644)}),
        (
            {"configMap": {"name": "c", "defaultMode": 0o400, "items": [{"key": "a", "path": "x/y"}]}},
            {"x/y": ("1", 0o400)},
        ),
        (
            {"configMap": {"name": "c", "items": [{"key": "a", "path": "y", "mode": 0o755}]}},
            {"y": ("1", 0o755)},
        ),
        ({"configMap": {"name": "no", "optional": True}}, {}),
        ({"secret": {"secretName": "s", "defaultMode": 0o600}}, {"pw": ("hush", 0o600)}),
        (
            {"downwardAPI": {"items": [{"path": "n", "fieldRef": {"fieldPath": "metadata.name"}}]}},
            {"n": ("web", 0o644)},
        ),
        (
            {
                "projected": {
                    "sources": [
                        {"configMap": {"name": "c", "items": [{"key": "a", "path": "a"}]}},
                        {"secret": {"name": "s"}},
                        {"serviceAccountToken": {"path": "token", "audience": "vault"}},
                    ]
                }
            },
            {"a": ("1", 0o644), "pw": ("hush", 0o644), "token": ("token for vault", 0o644)},
        ),
    ],
)
async def test_config_map_secret_downward_api_and_projected_volumes_contain_expected_files(
    manager, config, pod_factory, volume, expected
):
    pod = pod_factory({"volumes": [{"name": "v", **volume}]})
    refresh = await set_up_volumes(manager, pod)
    folder = PodFolder.of(config.pods_dir, pod).volume("v")
    assert visible_files(folder) == expected
    assert refresh == (NOW + 0.8 * 3600 if "token" in expected else math.inf)
    before = os.readlink(folder / "..data")
    await set_up_volumes(manager, pod)
    assert os.readlink(folder / "..data") == before, "an unchanged volume must not be rewritten"


@pytest.mark.parametrize(
    ("volume", "message"),
    [
        ({"configMap": {"name": "no"}}, 'configmap "no" not found'),
        ({"secret": {"secretName": "no"}}, 'secret "no" not found'),
        (
            {"configMap": {"name": "c", "items": [{"key": "zz", "path": "z"}]}},
            "references non-existent configmap key: zz",
        ),
        (
            {"configMap": {"name": "c", "items": [{"key": "a", "path": "../../etc"}]}},
            "invalid path ../../etc",
        ),
        ({"fc": {"lun": 1}}, "no volume plugin matched fc"),
        ({"csi": {"driver": "nas"}}, "driver name nas not found in the list of registered CSI drivers"),
        ({"hostPath": {"path": "/proc/self/exe-none", "type": "File"}}, "is not a file"),
    ],
)
async def test_invalid_volume_raises_mount_setup_error(manager, pod_factory, volume, message):
    with pytest.raises(VolumeError) as caught:
        await set_up_volumes(manager, pod_factory({"volumes": [{"name": "v", **volume}]}))
    assert str(caught.value).startswith('MountVolume.SetUp failed for volume "v" : ')
    assert message in str(caught.value)


async def test_empty_dir_volume_keeps_its_contents_when_it_is_set_up_again(manager, config, pod_factory):
    pod = pod_factory(
        {"securityContext": {"fsGroup": os.getgid()}, "volumes": [{"name": "v", "emptyDir": {}}]}
    )
    await set_up_volumes(manager, pod)
    folder = PodFolder.of(config.pods_dir, pod).volume("v")
    assert folder.stat().st_mode & 0o7777 == 0o2777
    (folder / "file").write_text("kept")
    await set_up_volumes(manager, pod)
    assert (folder / "file").read_text() == "kept"
    await manager.remove(PodFolder.of(config.pods_dir, pod), everything=True)
    assert not folder.exists()


async def test_fs_group_makes_secret_files_group_readable(manager, config, pod_factory):
    pod = pod_factory(
        {
            "securityContext": {"fsGroup": os.getgid()},
            "volumes": [{"name": "v", "secret": {"secretName": "s", "defaultMode": 0o400}}],
        }
    )
    await set_up_volumes(manager, pod)
    assert visible_files(PodFolder.of(config.pods_dir, pod).volume("v")) == {"pw": ("hush", 0o440)}


@pytest.mark.parametrize("kind", ["DirectoryOrCreate", "FileOrCreate", ""])
async def test_missing_host_path_is_created_according_to_type(manager, tmp_path, pod_factory, kind):
    target = tmp_path / "host"
    await set_up_volumes(
        manager, pod_factory({"volumes": [{"name": "v", "hostPath": {"path": str(target), "type": kind}}]})
    )
    assert target.is_file() if kind == "FileOrCreate" else target.is_dir()


async def test_container_mounts_include_sub_paths_propagation_and_etc_files(manager, config, pod_factory):
    mounts = [
        {"name": "v", "mountPath": "/v", "mountPropagation": "HostToContainer"},
        {"name": "v", "mountPath": "/sub", "subPath": "a/b", "readOnly": True},
        {"name": "v", "mountPath": "/expr", "subPathExpr": "$(WHO)"},
        {"name": "c", "mountPath": "/c/a", "subPath": "a"},
    ]
    pod = pod_factory(
        {
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "c", "configMap": {"name": "c"}}],
            "containers": [{"name": "main", "volumeMounts": mounts}],
        }
    )
    await set_up_volumes(manager, pod)
    mounted, _ = await manager.mounts(pod, pod.spec.containers[0], {"WHO": "me"}, attempt=0)
    found = {mount.target: mount for mount in mounted}
    folder = PodFolder.of(config.pods_dir, pod)
    assert (found["/v"].source, found["/v"].read_only, found["/v"].propagation) == (
        str(folder.volume("v")),
        False,
        "rslave",
    )
    assert (found["/sub"].source, found["/sub"].read_only) == (str(folder.volume("v") / "a/b"), True)
    assert (folder.volume("v") / "a/b").stat().st_mode & 0o777 == 0o777
    assert found["/expr"].source == str(folder.volume("v") / "me")
    assert found["/c/a"].read_only
    with open(found["/c/a"].source) as file:
        assert file.read() == "1"
    assert {"/etc/hosts", "/etc/hostname", "/etc/resolv.conf", "/dev/termination-log"} <= set(found)


async def test_mount_point_is_created_inside_a_read_only_volume(manager, pod_factory):
    mounts = [{"name": "c", "mountPath": "/etc/app"}, {"name": "v", "mountPath": "/etc/app/peers/keys"}]
    volumes = [{"name": "v", "emptyDir": {}}, {"name": "c", "configMap": {"name": "c"}}]
    pod = pod_factory({"volumes": volumes, "containers": [{"name": "main", "volumeMounts": mounts}]})
    await set_up_volumes(manager, pod)
    (outer, *_), _ = await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)
    assert os.path.isdir(f"{outer.source}/peers/keys")


async def test_sub_path_of_missing_optional_secret_is_empty_directory(manager, pod_factory):
    container = {"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v", "subPath": "key"}]}
    volume = {"name": "v", "secret": {"secretName": "none", "optional": True}}
    await set_up_volumes(manager, pod := pod_factory({"containers": [container], "volumes": [volume]}))
    (mount, *_), _ = await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)
    assert (os.listdir(mount.source), mount.read_only) == ([], True)


@pytest.mark.parametrize("sub_path", ["../out", "/abs", "link/x"])
async def test_sub_path_cannot_escape_its_volume(manager, config, pod_factory, tmp_path, sub_path):
    mount = {"name": "v", "mountPath": "/v", "subPath": sub_path}
    pod = pod_factory(
        {
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "main", "volumeMounts": [mount]}],
        }
    )
    await set_up_volumes(manager, pod)
    (PodFolder.of(config.pods_dir, pod).volume("v") / "link").symlink_to(tmp_path)
    with pytest.raises(ConfigError):
        await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)


@pytest.mark.parametrize(
    ("name", "expected_error"),
    [
        ("pipe", "not a regular file"),
        ("out", "leads out of its folder"),
        ("large", "exceeds the limit of 64 KiB"),
        ("binary", "decode"),
    ],
)
async def test_env_file_is_rejected_if_it_is_a_fifo_an_escaping_symlink_oversized_or_binary(
    manager, config, pod_factory, name, expected_error
):
    """Opening a FIFO that has no writer would block forever."""
    env = [
        {
            "name": "A",
            "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": name, "key": "A", "optional": True}},
        }
    ]
    pod = pod_factory(
        {"volumes": [{"name": "v", "emptyDir": {}}], "containers": [{"name": "main", "env": env}]}
    )
    await set_up_volumes(manager, pod)
    volume = PodFolder.of(config.pods_dir, pod).volume("v")
    os.mkfifo(volume / "pipe")
    (volume / "out").symlink_to("/etc/hostname")
    (volume / "large").write_text("#" * 70_000)
    (volume / "binary").write_bytes(b"\xff")
    with pytest.raises(ConfigError, match=expected_error):
        await manager.env_files(pod, pod.spec.containers[0])


async def test_huge_hosts_file_written_by_pod_is_replaced_without_reading_all_of_it(
    manager, config, pod_factory
):
    """Containers can write to /etc/hosts, so the agent reads only as much as it would write."""
    pod = pod_factory({})
    await set_up_volumes(manager, pod)
    hosts = PodFolder.of(config.pods_dir, pod).etc("hosts")
    expected = hosts.read_text()
    os.truncate(hosts, 1 << 40)
    await set_up_volumes(manager, pod)
    assert hosts.read_text() == expected


async def test_volume_refresh_does_not_update_hosts_file_timestamps(manager, config, pod_factory):
    pod = pod_factory({})
    await set_up_volumes(manager, pod)
    hosts = PodFolder.of(config.pods_dir, pod).etc("hosts")
    os.utime(hosts, (1, 1))
    await set_up_volumes(manager, pod)
    assert (hosts.stat().st_atime, hosts.stat().st_mtime) == (1, 1)


def test_atomic_volume_update_removes_the_files_of_the_previous_version(tmp_path):
    assert write_files(tmp_path / "v", {"a": VolumeFile(b"1"), "d/x": VolumeFile(b"2")})
    assert write_files(tmp_path / "v", {"a": VolumeFile(b"3")})
    assert visible_files(tmp_path / "v") == {"a": ("3", 0o644)}
    assert sorted(entry for entry in os.listdir(tmp_path / "v") if not entry.startswith("..20")) == [
        "..data",
        "a",
    ]
    assert len([entry for entry in os.listdir(tmp_path / "v") if entry.startswith("..20")]) == 1
    assert not write_files(tmp_path / "v", {"a": VolumeFile(b"3")})


NODE_RESOLV_CONF = "nameserver 192.168.1.1\nsearch lan\noptions edns0\n"
CLUSTER_RESOLV_CONF = (
    "search default.svc.cluster.local svc.cluster.local cluster.local lan\n"
    "nameserver 10.96.0.10\noptions ndots:5\n"
)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, CLUSTER_RESOLV_CONF),
        (
            {"dnsPolicy": "ClusterFirst", "hostNetwork": True},
            "search lan\nnameserver 192.168.1.1\noptions edns0\n",
        ),
        ({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": True}, CLUSTER_RESOLV_CONF),
        ({"dnsPolicy": "Default"}, "search lan\nnameserver 192.168.1.1\noptions edns0\n"),
        (
            {
                "dnsPolicy": "None",
                "dnsConfig": {"nameservers": ["9.9.9.9"], "options": [{"name": "ndots", "value": "2"}]},
            },
            "nameserver 9.9.9.9\noptions ndots:2\n",
        ),
        (
            {"dnsConfig": {"options": [{"name": "ndots", "value": "1"}], "searches": ["lan"]}},
            CLUSTER_RESOLV_CONF.replace("ndots:5", "ndots:1"),
        ),
    ],
)
def test_resolv_conf_follows_dns_policy_and_dns_config(config, pod_factory, spec, expected):
    assert etc.resolv_conf(pod_factory(spec), config, NODE_RESOLV_CONF) == expected


def test_pod_hosts_file_has_the_hostname_and_host_aliases_or_copies_the_node_file_on_host_network(
    config, pod_factory
):
    pod = pod_factory(
        {"hostname": "db-0", "subdomain": "db", "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]}
    )
    lines = etc.hosts(pod, "10.244.0.5", config).splitlines()
    assert lines[0] == "# Kubernetes-managed hosts file."
    assert "10.244.0.5\tdb-0.db.default.svc.cluster.local\tdb-0" in lines
    assert lines[-2:] == ["# Entries added by HostAliases.", "1.2.3.4\ta\tb"]
    node = etc.hosts(
        pod_factory({"hostNetwork": True}), "", config, node_hosts="127.0.0.1 localhost\n"
    ).splitlines()
    assert node == ["# Kubernetes-managed hosts file (host network).", "127.0.0.1 localhost"]


@pytest.mark.parametrize("damage", DAMAGES)
async def test_damaged_config_map_file_is_rewritten_before_its_pod_starts(
    manager, config, pod_factory, damage
):
    pod = pod_factory({"volumes": [{"name": "v", "configMap": {"name": "c"}}]})
    await set_up_volumes(manager, pod)
    (file,) = config.pods_dir.glob("*/.volumes/v/a")
    damage(file.resolve())
    await set_up_volumes(manager, pod)
    assert file.read_text() == "1"


@pytest.mark.parametrize("spec", [{"hostNetwork": True}, {"dnsPolicy": "None"}])
async def test_all_mounted_files_exist_although_the_node_has_no_resolv_conf(config, pod_factory, spec):
    config = replace(config, resolv_conf=config.data_dir / "missing")
    manager = VolumeManager(
        config, ClusterCache(), clock=lambda: 0.0, tmpfs=False, certificates=PodCertificates(None)
    )
    pod = pod_factory(spec)
    await set_up_volumes(manager, pod)
    mounts, _ = await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)
    assert {each.target: os.path.exists(each.source) for each in mounts}["/etc/resolv.conf"]


@pytest.mark.parametrize("host_network", [False, True])
def test_pod_uses_the_cluster_dns_while_the_node_has_no_name_server(config, pod_factory, host_network):
    pod = pod_factory({"dnsPolicy": "Default", "hostNetwork": host_network})
    assert etc.resolv_conf(pod, config, "# Generated by NetworkManager\n") == "nameserver 10.96.0.10\n"


async def test_refresh_keeps_the_changes_that_a_container_made_to_its_etc_files(manager, config, pod_factory):
    pod = pod_factory({})
    folder = PodFolder.of(config.pods_dir, pod)
    await set_up_volumes(manager, pod)
    manager.etc_files.set_host_files(
        HostFiles(resolv_conf="search new\n", upstream_resolv_confs=(), hosts=""), [pod]
    )
    folder.etc("resolv.conf").write_text("nameserver 127.0.0.1\n")
    await manager.make(pod, PodPlacement("10.244.0.6", "10.0.0.1"), token, is_refresh=True)
    assert folder.etc("resolv.conf").read_text() == "nameserver 127.0.0.1\n"
    assert "10.244.0.6" in folder.etc("hosts").read_text()
