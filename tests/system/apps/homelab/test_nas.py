"""Tests NFS, SMB and iSCSI volumes with real servers and Debian's kernel.

These tests only run in tools/vm, through `make system-test SUITE=apps/homelab`.
"""

import subprocess
from pathlib import Path

import pytest

from edgekube.config.options import UpOptions
from edgekube.install.local.up import up
from edgekube.lab import demo
from tests.support import cluster_logs
from tests.support.e2e.harness import Cluster
from tests.support.e2e.manifests import IDLE_COMMAND, claimed_volume, plugin, volume_user
from tests.support.helm import find_helm
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1500), pytest.mark.vm]

# Helm is downloaded when the tests are collected on the host, because the virtual machine has no internet
# access.
HELM = find_helm()
NAS = "192.168.7.1"
IQN = "iqn.2000-01.com.example:disk"
START_SERVERS_SCRIPT = f"""
ip link add lan type dummy; ip address add {NAS}/24 dev lan; ip link set lan up; ip route add default dev lan
mkdir -p -m 777 /tmp/nfs /tmp/smb /var/lib/nfs/sm /var/lib/nfs/sm.bak /var/lib/nfs/v4recovery /run/rpcbind /run/lock
for module in nfsd iscsi_tcp sd_mod; do modprobe $module; done

useradd -r _rpc || true; rpcbind; touch /var/lib/nfs/etab /var/lib/nfs/rmtab; mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,fsid=1,no_subtree_check '*:/tmp/nfs'; rpc.mountd; rpc.nfsd --grace-time 10

mkdir -p /etc/samba /run/samba /var/lib/samba/private /var/cache/samba /var/log/samba
printf '[global]\\nload printers = no\\n[media]\\npath = /tmp/smb\\nread only = no\\n' > /etc/samba/smb.conf
printf 'sesame\\nsesame\\n' | smbpasswd -s -a root; smbd -D

echo InitiatorName=iqn.2000-01.com.example:pi > /etc/iscsi/initiatorname.iscsi; iscsid
truncate -s 32M /tmp/disk; tgtd
t() {{ tgtadm --lld iscsi "$@"; }}
for try in $(seq 30); do t --mode target --op new --tid 1 -T {IQN} && break; sleep 1; done
t --mode logicalunit --op new --tid 1 --lun 1 -b /tmp/disk; t --mode target --op bind --tid 1 -I ALL
t --mode account --op new --user pi --password sesame; t --mode account --op bind --tid 1 --user pi
"""  # noqa: E501
CREDENTIALS = """
{apiVersion: v1, kind: Secret, metadata: {name: smb}, stringData: {username: root, password: sesame}}
---
apiVersion: v1
kind: Secret
metadata: {name: chap}
stringData: {node.session.auth.username: pi, node.session.auth.password: sesame}
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: smb.csi.k8s.io}, spec: {attachRequired: false}}
"""  # noqa: E501
DISK = (
    f"iscsi: {{targetPortal: {NAS}, iqn: '{IQN}', lun: 1, chapAuthSession: true, secretRef: {{name: chap}}}}"
)


@pytest.fixture(scope="module")
def servers():
    assert " vm=" in Path("/proc/cmdline").read_text(), (
        "this test changes the machine, so run it only with `make system-test SUITE=apps/homelab`"
    )
    subprocess.run(["sh", "-exc", START_SERVERS_SCRIPT], check=True)


@pytest.fixture(scope="module")
def board(servers):
    # Run without a sandbox, because the kernel only communicates with iscsid in the initial network
    # namespace.
    options = UpOptions(data_dir=Path("/tmp/edgekube"), sandbox=False, port=16443, timeout_seconds=900)
    demo.place_image(options.data_dir / "agent/images")
    cluster_logs.CHECK.follow(options.data_dir / "logs/*.log")
    up(options, print)
    apply(cluster := Cluster(options), CREDENTIALS)
    return cluster


def apply(board, *parts):
    board.kubectl("apply", "--validate=false", "-f", "-", stdin="---" + "---".join(parts), timeout=300)


def run(board, name, source, script):
    """Run a script in a pod with a volume, and return what it prints."""
    apply(board, volume_user(name, source, command=f"{script}; echo done; {IDLE_COMMAND[2]}"))
    return output_of(board, name)


def output_of(board, name):
    board.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=240s", timeout=300, check=False)
    path = f"/api/v1/namespaces/default/pods/{name}"
    assert board.api.json("GET", path)["status"]["phase"] == "Running", board.kubectl("events") + board.logs()
    eventually(lambda: b"done" in board.api.call("GET", f"{path}/log"), "the script has run")
    return board.api.call("GET", f"{path}/log").decode().removesuffix("done\n")


def delete(board, *names):
    board.kubectl("delete", "pod", *names, timeout=300)
    assert "kubernetes.io" not in Path("/proc/self/mountinfo").read_text()


def test_nfs_server_fixture_exports_its_directory(servers):
    assert "/tmp/nfs *" in subprocess.check_output(["showmount", "-e", NAS], text=True)


def test_nfs_volumes_mount_and_do_not_block_pod_termination_when_nfs_server_is_down(board):
    values = f"--set=image={demo.IMAGE},nfs.server={NAS},nfs.path=/tmp/nfs"
    completed = board.run(
        [HELM, "install", "writer", Path(__file__).with_name("library"), values], timeout=600
    )
    assert completed.returncode == 0, completed.stderr
    assert "noatime,vers=3" in output_of(board, "writer")
    export = f"nfs: {{server: {NAS}, path: /tmp/nfs, readOnly: true}}"
    output = run(board, "reader", export, "cat /data/films/a; touch /data/b 2>&1")
    assert output == "film\ntouch: /data/b: Read-only file system\n"
    subprocess.run(["rpc.nfsd", "0"], check=True)
    delete(board, "writer", "reader")
    assert Path("/tmp/nfs/films/a").read_text() == "film\n"


def test_iscsi_volume_is_formatted_only_on_first_use(board):
    apply(board, claimed_volume("disk", DISK))
    run(board, "first", "persistentVolumeClaim: {claimName: disk}", "echo row > /data/a")
    delete(board, "first")
    assert not list(Path("/sys/class/iscsi_session").iterdir())
    assert run(board, "second", DISK, "cat /data/a") == "row\n"
    delete(board, "second")


def test_smb_share_is_mounted_through_csi_driver(board):
    share = (
        f"volumeAttributes: {{source: //{NAS}/media}}, nodeStageSecretRef: {{name: smb, namespace: default}}"
    )
    volume = claimed_volume(
        "smb",
        f"csi: {{driver: smb.csi.k8s.io, volumeHandle: media, {share}}}, mountOptions: [file_mode=0777]",
    )
    apply(board, plugin("csi", "smb.csi.k8s.io"), volume)
    assert " cifs " in run(
        board,
        "player",
        "persistentVolumeClaim: {claimName: smb}",
        "echo song > /data/a; grep /data /proc/mounts",
    )
    delete(board, "player")
    assert Path("/tmp/smb/a").read_text() == "song\n"
