"""Volumes on a temporary folder, and the files every pod gets."""

import base64
import ctypes
import math
import os
import stat
import subprocess
import threading

import msgspec
import pytest

from edgekube.api.types import core_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.filesystem.mounts import mount_tmpfs, unmount
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.env.downward import PodPlacement
from edgekube.node.env.environment import ConfigError
from edgekube.node.volumes import etc
from edgekube.node.volumes.atomic import write_files
from edgekube.node.volumes.base import VolumeError, VolumeFile, on_disk
from edgekube.node.volumes.manager import VolumeManager
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.node_state.cluster_cache import ClusterCache

NOW = 1_700_000_000.0
CONFIG = {
    "metadata": {"name": "c", "namespace": "default"},
    "data": {"a": "1", "b": "2"},
    "binaryData": {"bin": "AAE="},
}
SECRET = {
    "metadata": {"name": "s", "namespace": "default"},
    "data": {"pw": base64.b64encode(b"hush").decode()},
}


async def token(audience, seconds):
    return f"token for {audience}", "2023-11-14T23:13:20Z"


@pytest.fixture
def config(tmp_path):
    return KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path, cluster_dns=("10.96.0.10",))


@pytest.fixture
def manager(config):
    cache = ClusterCache(
        config_maps=ObjectCache([msgspec.convert(CONFIG, core_v1.ConfigMap)]),
        secrets=ObjectCache([msgspec.convert(SECRET, core_v1.Secret)]),
    )
    return VolumeManager(config, cache, clock=lambda: NOW, tmpfs=False, certificates=PodCertificates(None))


async def make(manager, pod):
    return await manager.make(pod, PodPlacement("10.244.0.5", "10.0.0.1"), token)


def names(folder):
    """Return what a container sees, through all links: path → (text, mode)."""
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
    ("volume", "wanted"),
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
async def test_filled_volumes(manager, config, pod_of, volume, wanted):
    pod = pod_of({"volumes": [{"name": "v", **volume}]})
    refresh = await make(manager, pod)
    folder = PodFolder.of(config.pods_dir, pod).volume("v")
    assert names(folder) == wanted
    assert refresh == (NOW + 0.8 * 3600 if "token" in wanted else math.inf)
    before = os.readlink(folder / "..data")
    await make(manager, pod)
    assert os.readlink(folder / "..data") == before, "nothing changed, nothing is written"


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
async def test_volumes_that_cannot_be(manager, pod_of, volume, message):
    with pytest.raises(VolumeError) as caught:
        await make(manager, pod_of({"volumes": [{"name": "v", **volume}]}))
    assert str(caught.value).startswith('MountVolume.SetUp failed for volume "v" : ')
    assert message in str(caught.value)


async def test_empty_dir_keeps_what_is_in_it_and_its_group(manager, config, pod_of):
    pod = pod_of({"securityContext": {"fsGroup": os.getgid()}, "volumes": [{"name": "v", "emptyDir": {}}]})
    await make(manager, pod)
    folder = PodFolder.of(config.pods_dir, pod).volume("v")
    assert folder.stat().st_mode & 0o7777 == 0o2777
    (folder / "file").write_text("kept")
    await make(manager, pod)
    assert (folder / "file").read_text() == "kept"
    await manager.remove(PodFolder.of(config.pods_dir, pod), everything=True)
    assert not folder.exists()


@pytest.mark.root
@pytest.mark.parametrize(
    ("general", "own", "group", "seen"),
    [
        ({"runAsUser": 1000}, {}, None, (0o600, 1000, 0)),
        ({"runAsUser": 1000}, {}, 10000, (0o640, 1000, 10000)),
        ({}, {}, 10000, (0o640, 0, 10000)),
        ({}, {}, None, (0o644, 0, 0)),
        ({"runAsUser": 1000}, {"runAsUser": 2000}, None, (0o644, 0, 0)),
        ({}, {"runAsUser": 2000}, None, (0o644, 0, 0)),
    ],
)
async def test_a_token_belongs_to_the_one_user_of_the_pod(manager, config, pod_of, general, own, group, seen):
    source = {"serviceAccountToken": {"path": "token"}}
    containers = [{"name": "main"}, {"name": "other", "securityContext": own}]
    security = {**general, **({} if group is None else {"fsGroup": group})}
    pod = pod_of(
        {
            "securityContext": security,
            "containers": containers,
            "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        }
    )
    for _ in range(2):
        await make(manager, pod)
        about = (PodFolder.of(config.pods_dir, pod).volume("v") / "token").stat()
        assert (about.st_mode & 0o777, about.st_uid, about.st_gid) == seen


async def test_fs_group_may_read(manager, config, pod_of):
    pod = pod_of(
        {
            "securityContext": {"fsGroup": os.getgid()},
            "volumes": [{"name": "v", "secret": {"secretName": "s", "defaultMode": 0o400}}],
        }
    )
    await make(manager, pod)
    assert names(PodFolder.of(config.pods_dir, pod).volume("v")) == {"pw": ("hush", 0o440)}


@pytest.mark.parametrize("kind", ["DirectoryOrCreate", "FileOrCreate", ""])
async def test_host_path(manager, tmp_path, pod_of, kind):
    target = tmp_path / "host"
    await make(manager, pod_of({"volumes": [{"name": "v", "hostPath": {"path": str(target), "type": kind}}]}))
    assert target.is_file() if kind == "FileOrCreate" else target.is_dir()


@pytest.fixture
def dead(tmp_path):
    """The mount point of a file system whose server never answers."""
    folder = tmp_path / "dead"
    folder.mkdir()
    server = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={server},rootmode=40000,user_id=0,group_id=0".encode()
    assert ctypes.CDLL(None).mount(b"dead", bytes(folder), b"fuse", 0, options) == 0
    yield folder
    os.close(server)  # Ends whoever hangs.
    subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.root
async def test_a_dead_disk_holds_up_its_own_pods_only(manager, pod_of, dead, monkeypatch):
    """The kernel lets nobody go who asks it for a file there, nor lets them be killed by a timeout."""
    monkeypatch.setattr(on_disk, "__kwdefaults__", {"patience": 0.2})
    pod = pod_of({"volumes": [{"name": "v", "hostPath": {"path": str(dead / "data")}}]})
    for _ in range(3):
        with pytest.raises(VolumeError, match="does not answer"):
            await make(manager, pod)
    assert len([thread for thread in threading.enumerate() if str(dead) in thread.name]) == 1
    monkeypatch.setattr(on_disk, "__kwdefaults__", {"patience": 30})
    await make(manager, pod_of({"volumes": [{"name": "v", "hostPath": {"path": str(dead.parent)}}]}))


async def test_mounts(manager, config, pod_of):
    mounts = [
        {"name": "v", "mountPath": "/v", "mountPropagation": "HostToContainer"},
        {"name": "v", "mountPath": "/sub", "subPath": "a/b", "readOnly": True},
        {"name": "v", "mountPath": "/expr", "subPathExpr": "$(WHO)"},
        {"name": "c", "mountPath": "/c/a", "subPath": "a"},
    ]
    pod = pod_of(
        {
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "c", "configMap": {"name": "c"}}],
            "containers": [{"name": "main", "volumeMounts": mounts}],
        }
    )
    await make(manager, pod)
    mounted = await manager.mounts(pod, pod.spec.containers[0], {"WHO": "me"}, attempt=0)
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


async def test_a_sub_path_of_a_missing_optional_key_is_an_empty_folder(manager, pod_of):
    container = {"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v", "subPath": "key"}]}
    volume = {"name": "v", "secret": {"secretName": "none", "optional": True}}
    await make(manager, pod := pod_of({"containers": [container], "volumes": [volume]}))
    mount, *_ = await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)
    assert (os.listdir(mount.source), mount.read_only) == ([], True)


@pytest.mark.parametrize("sub_path", ["../out", "/abs", "link/x"])
async def test_sub_paths_stay_in_their_volume(manager, config, pod_of, tmp_path, sub_path):
    mount = {"name": "v", "mountPath": "/v", "subPath": sub_path}
    pod = pod_of(
        {
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "main", "volumeMounts": [mount]}],
        }
    )
    await make(manager, pod)
    (PodFolder.of(config.pods_dir, pod).volume("v") / "link").symlink_to(tmp_path)
    with pytest.raises(ConfigError):
        await manager.mounts(pod, pod.spec.containers[0], {}, attempt=0)


@pytest.fixture
def mounting(config):
    """The volumes of a node that may mount."""
    return VolumeManager(
        config, ClusterCache(), clock=lambda: NOW, tmpfs=True, certificates=PodCertificates(None)
    )


PARTS = {
    "volumes": [{"name": "v", "emptyDir": {}}],
    "containers": [
        {
            "name": "main",
            "volumeMounts": [
                {"name": "v", "mountPath": "/part", "subPath": "a"},
                {"name": "v", "mountPath": "/file", "subPath": "f"},
            ],
        },
    ],
}


@pytest.mark.root
async def test_a_sub_path_is_what_it_was_when_it_was_mounted(mounting, config, pod_of, tmp_path):
    """Another container swaps it for a link after it was checked, and before the runtime opens it."""
    pod = pod_of(PARTS)
    folder = PodFolder.of(config.pods_dir, pod)
    await make(mounting, pod)
    volume = folder.volume("v")
    (volume / "f").write_text("the pod's")
    for _ in range(2):  # A restarted container gets mounts of its own.
        mounts = await mounting.mounts(pod, pod.spec.containers[0], {}, attempt=0)
        found = {mount.target: mount.source for mount in mounts}
        (volume / "a").rename(volume / "b")
        (volume / "f").rename(volume / "g")
        (volume / "a").symlink_to("/")
        (volume / "f").symlink_to("/etc/shadow")
        assert os.listdir(found["/part"]) == []
        with open(found["/file"]) as file:
            assert file.read() == "the pod's"
        with open(os.path.join(found["/part"], "kept"), "w"):
            pass
        assert (volume / "b/kept").exists()
        for name, now in (("b", "a"), ("g", "f")):
            (volume / now).unlink()
            (volume / name).rename(volume / now)
        (volume / "a/kept").unlink()
    await mounting.remove(folder, everything=False)
    assert not volume.exists()
    assert not (config.sub_paths_dir / pod.metadata.uid).exists()
    with open("/proc/self/mountinfo") as file:
        assert str(tmp_path) not in file.read()


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("pipe", "not a regular file"),
        ("out", "leads out of its folder"),
        ("large", "more than 64 KiB"),
        ("binary", "decode"),
    ],
)
async def test_files_of_variables_that_are_none(manager, config, pod_of, name, why):
    """A pipe without a writer would keep who opens it waiting for ever."""
    env = [
        {
            "name": "A",
            "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": name, "key": "A", "optional": True}},
        }
    ]
    pod = pod_of({"volumes": [{"name": "v", "emptyDir": {}}], "containers": [{"name": "main", "env": env}]})
    await make(manager, pod)
    volume = PodFolder.of(config.pods_dir, pod).volume("v")
    os.mkfifo(volume / "pipe")
    (volume / "out").symlink_to("/etc/hostname")
    (volume / "large").write_text("#" * 70_000)
    (volume / "binary").write_bytes(b"\xff")
    with pytest.raises(ConfigError, match=why):
        await manager.env_files(pod, pod.spec.containers[0])


async def test_a_pod_may_write_much_to_its_hosts_file(manager, config, pod_of):
    """Containers may write to /etc/hosts: the agent reads no more of it than it would write itself."""
    pod = pod_of({})
    await make(manager, pod)
    hosts = PodFolder.of(config.pods_dir, pod).etc("hosts")
    wanted = hosts.read_text()
    os.truncate(hosts, 1 << 40)
    await make(manager, pod)
    assert hosts.read_text() == wanted


async def test_a_refresh_does_not_even_write_access_times(manager, config, pod_of):
    pod = pod_of({})
    await make(manager, pod)
    hosts = PodFolder.of(config.pods_dir, pod).etc("hosts")
    os.utime(hosts, (1, 1))
    await make(manager, pod)
    assert (hosts.stat().st_atime, hosts.stat().st_mtime) == (1, 1)


def test_atomic_writes_drop_old_files(tmp_path):
    assert write_files(tmp_path / "v", {"a": VolumeFile(b"1"), "d/x": VolumeFile(b"2")})
    assert write_files(tmp_path / "v", {"a": VolumeFile(b"3")})
    assert names(tmp_path / "v") == {"a": ("3", 0o644)}
    assert sorted(entry for entry in os.listdir(tmp_path / "v") if not entry.startswith("..20")) == [
        "..data",
        "a",
    ]
    assert len([entry for entry in os.listdir(tmp_path / "v") if entry.startswith("..20")]) == 1
    assert not write_files(tmp_path / "v", {"a": VolumeFile(b"3")})


@pytest.mark.root
def test_tmpfs(tmp_path):
    folder = tmp_path / "m"
    mount_tmpfs(folder, size=1 << 20)
    try:
        mount_tmpfs(folder, size=1 << 20)
        assert os.statvfs(folder).f_blocks * os.statvfs(folder).f_frsize == 1 << 20
        if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 4):
            with open("/proc/mounts") as mounts:
                assert "noswap" in next(line for line in mounts if f" {folder} " in line)
    finally:
        unmount(folder)
    assert not folder.is_mount()


NODE = "nameserver 192.168.1.1\nsearch lan\noptions edns0\n"
CLUSTER = "search default.svc.cluster.local svc.cluster.local cluster.local lan\nnameserver 10.96.0.10\noptions ndots:5\n"


@pytest.mark.parametrize(
    ("spec", "wanted"),
    [
        ({}, CLUSTER),
        (
            {"dnsPolicy": "ClusterFirst", "hostNetwork": True},
            "search lan\nnameserver 192.168.1.1\noptions edns0\n",
        ),
        ({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": True}, CLUSTER),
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
            CLUSTER.replace("ndots:5", "ndots:1"),
        ),
    ],
)
def test_resolv_conf(config, pod_of, spec, wanted):
    assert etc.resolv_conf(pod_of(spec), config, NODE) == wanted


def test_hosts(config, pod_of):
    pod = pod_of(
        {"hostname": "db-0", "subdomain": "db", "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]}
    )
    lines = etc.hosts(pod, "10.244.0.5", config).splitlines()
    assert lines[0] == "# Kubernetes-managed hosts file."
    assert "10.244.0.5\tdb-0.db.default.svc.cluster.local\tdb-0" in lines
    assert lines[-2:] == ["# Entries added by HostAliases.", "1.2.3.4\ta\tb"]
    node = etc.hosts(
        pod_of({"hostNetwork": True}), "", config, node_hosts="127.0.0.1 localhost\n"
    ).splitlines()
    assert node == ["# Kubernetes-managed hosts file (host network).", "127.0.0.1 localhost"]
