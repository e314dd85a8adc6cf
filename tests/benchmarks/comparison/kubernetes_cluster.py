"""Starts Kubernetes with kubeadm's default settings on two simulated machines.

The settings differ from kubeadm's only where the simulation requires it, or where Kubernetes would otherwise
do work that a single edgekube server does not do. docs/reference/benchmarks.md lists the differences.
"""

import json
import os
import platform
import shutil
import socket
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.host.runtime.image_archive import write_archive
from edgekube.install.local.up import Api
from edgekube.lab import demo
from edgekube.lib.architecture import goarch
from edgekube.lib.formats import yaml
from tests.benchmarks.comparison.machines import NODE_NAME, SERVER_ADDRESS, Machine
from tests.support import conda_forge
from tests.support.machines.images import cached, run
from tests.system.kubernetes.validation.kube_apiserver import PACKAGE

VERSION = PACKAGE.partition("==")[2]
DEBIAN_PACKAGES = ("containerd", "containernetworking-plugins")
PAUSE_IMAGE = "localhost/pause:1"
CONTAINERD_SOCKET = "/run/containerd/containerd.sock"

KUBEADM_CONFIG = f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {SERVER_ADDRESS}}}
nodeRegistration: {{criSocket: "unix://{CONTAINERD_SOCKET}"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{VERSION}
# edgekube uses the same kind of key. It is faster than the default, RSA.
encryptionAlgorithm: ECDSA-P256
networking: {{podSubnet: 10.244.0.0/16}}
# Leader election would write to the disk every second, and a single server does not need it.
controllerManager: {{extraArgs: [{{name: leader-elect, value: "false"}}]}}
scheduler: {{extraArgs: [{{name: leader-elect, value: "false"}}]}}
"""
NEWER_ETCD_FLAGS = ("--feature-gates", "--watch-progress-notify-interval")
"""The flags that kubeadm sets for etcd 3.6, and that Debian's etcd does not have."""
CONTAINERD_CONFIG = """
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause_image}"
# Some virtual machines and containers do not allow a process to lower its OOM score.
restrict_oom_score_adj = true
cni.bin_dir = "{unpacked}/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
# edgekube also uses crun, which starts containers faster than runc.
options.BinaryName = "crun"
"""
CNI_CONFIG = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "isDefaultGateway": True,
            "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"},
        }
    ],
}
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"x509": {"clientCAFile": "/etc/kubernetes/ca.crt"}},
    "clusterDNS": ["10.96.0.10"],
    "clusterDomain": "cluster.local",
    "containerRuntimeEndpoint": f"unix://{CONTAINERD_SOCKET}",
    "failSwapOn": False,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
}
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""The global settings that the kubelet insists on. It reads them from ordinary files instead."""


def unpack_debian_packages() -> Path:
    """Return a folder with the files of `DEBIAN_PACKAGES`. Installing them would start a service."""

    def unpack(folder: Path) -> None:
        folder.mkdir()
        run("apt-get", "download", *DEBIAN_PACKAGES, cwd=folder)
        for package in folder.glob("*.deb"):
            run("dpkg-deb", "--extract", package, folder)
            package.unlink()

    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    return cached("containerd", (release, DEBIAN_PACKAGES), unpack)


class KubernetesCluster:
    """Creating the object writes all certificates and settings, so that this work is not timed."""

    def __init__(self, server: Machine, node: Machine) -> None:
        self.server = server
        self.node = node
        self.kubeconfig = server.path("/etc/kubernetes/super-admin.conf")
        self._programs = conda_forge.install(PACKAGE) / "bin"
        self._unpacked = unpack_debian_packages()
        self._configure_server()
        self._configure_node()

    @staticmethod
    def versions() -> str:
        containerd = run(unpack_debian_packages() / "usr/bin/containerd", "--version").split()[2]
        etcd = run("etcd", "--version").split()[2]
        return f"Kubernetes {VERSION} with containerd {containerd.partition('~')[0]} and etcd {etcd}"

    def start_server(self) -> None:
        """Start each program when its dependency is ready, so that none of them waits for a retry."""
        self.server.start("etcd", *(f for f in self._command("etcd") if not f.startswith(NEWER_ETCD_FLAGS)))
        self.server.wait_for(_is_etcd_listening, "etcd listens")
        self._start_component("kube-apiserver")
        self.server.wait_for(Api(kubeconfig.load((self.kubeconfig,))).ready, "kube-apiserver is ready")
        self._start_component("kube-controller-manager")
        self._start_component("kube-scheduler")

    def start_node(self) -> None:
        path = f"PATH={self._unpacked}/usr/bin:{os.environ['PATH']}"
        self.node.start("containerd", "env", path, "containerd")
        self.node.wait_for(self.node.path(CONTAINERD_SOCKET).exists, "containerd listens")
        self.node.start(
            "kubelet",
            self._programs / "kubelet",
            "--kubeconfig=/etc/kubernetes/kubelet.conf",
            "--config=/etc/kubernetes/kubelet.json",
        )
        self.node.start(
            "kube-proxy",
            self._programs / "kube-proxy",
            "--kubeconfig=/etc/kubernetes/kube-proxy.conf",
            "--proxy-mode=nftables",
            # The size of the connection tracking table is a global setting.
            "--conntrack-max-per-core=0",
        )

    def load_image(self) -> None:
        folder = self.node.path("/run/images")
        demo.place_image(folder)
        write_archive(
            folder / "pause.tar",
            PAUSE_IMAGE,
            binary=Path(shutil.which("busybox")),
            applets=["sleep"],
            command=["/bin/sleep", "1000000"],
            architecture=goarch(),
        )
        for archive in folder.iterdir():
            ctr = self._unpacked / "usr/bin/ctr"
            self.node.run(ctr, "--namespace=k8s.io", "images", "import", f"/run/images/{archive.name}")

    def _configure_server(self) -> None:
        self.server.write("/run/kubeadm.yaml", KUBEADM_CONFIG)
        for phase in ("certs all", "kubeconfig all", "control-plane all", "etcd local"):
            self._kubeadm("init", "phase", *phase.split())

    def _configure_node(self) -> None:
        user = ("kubeconfig", "user", "--client-name")
        files = {
            "kubernetes/ca.crt": self.server.path("/etc/kubernetes/pki/ca.crt").read_text(),
            "kubernetes/kubelet.conf": self._kubeadm(*user, f"system:node:{NODE_NAME}", "--org=system:nodes"),
            "kubernetes/kube-proxy.conf": self._kubeadm(*user, "system:kube-proxy"),
            "kubernetes/kubelet.json": json.dumps(KUBELET_CONFIG),
            "containerd/config.toml": CONTAINERD_CONFIG.format(
                pause_image=PAUSE_IMAGE, unpacked=self._unpacked
            ),
            "cni/net.d/00-pods.conflist": json.dumps(CNI_CONFIG),
        }
        for name, text in files.items():
            self.node.write(f"/etc/{name}", text)
        for name, value in KUBELET_SYSCTLS.items():
            self.node.write(f"/run/sysctl/{name}", f"{value}\n")
            self.node.run("mount", "--bind", f"/run/sysctl/{name}", f"/proc/sys/{name}")

    def _kubeadm(self, *arguments: str) -> str:
        return self.server.run(self._programs / "kubeadm", *arguments, "--config=/run/kubeadm.yaml")

    def _command(self, component: str) -> list[str]:
        """Return the command line from the static pod that kubeadm has written for a component."""
        manifest = self.server.path(f"/etc/kubernetes/manifests/{component}.yaml").read_text()
        return yaml.load(manifest)["spec"]["containers"][0]["command"]

    def _start_component(self, component: str) -> None:
        self.server.start(component, self._programs / component, *self._command(component)[1:])


def _is_etcd_listening() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", 2379)) == 0
