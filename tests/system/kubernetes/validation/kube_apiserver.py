"""Runs a real kube-apiserver with its own etcd on the loopback interface."""

import contextlib
import http.client
import os
import ssl
import subprocess

from tests.support import conda_forge
from tests.support.fuzz.server import HANG_TIMEOUT_SECONDS, AdminClient
from tests.support.ports import free_port
from tests.support.waiting import eventually

PACKAGE = "kubernetes-server==1.34.3"
FEATURE_GATES = (
    "ClusterTrustBundle",
    "ClusterTrustBundleProjection",
    "ContainerRestartRules",
    "DeploymentReplicaSetTerminatingReplicas",
    "DRAConsumableCapacity",
    "DRADeviceBindingConditions",
    "DRADeviceTaints",
    "DRAExtendedResource",
    "DRAPartitionableDevices",
    "EnvFiles",
    "HostnameOverride",
    "HPAConfigurableTolerance",
    "HPAScaleToZero",
    "ImageVolume",
    "MaxUnavailableStatefulSet",
    "MutableCSINodeAllocatableCount",
    "PodCertificateRequest",
    "RelaxedServiceNameValidation",
    "ResourceHealthStatus",
    "StrictIPCIDRValidation",
)
"""The features that are off in Kubernetes 1.34, but whose fields edgekube stores and validates."""


class KubeApiserverClient(AdminClient):
    def connect(self):
        context = ssl._create_unverified_context()
        return http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=HANG_TIMEOUT_SECONDS, context=context
        )


@contextlib.contextmanager
def kube_apiserver(folder):
    """Yield a client of an empty kube-apiserver, which keeps its data and its log in `folder`."""
    program = os.environ.get("KUBE_APISERVER") or conda_forge.install(PACKAGE) / "bin/kube-apiserver"
    port = free_port()
    etcd_url = f"http://127.0.0.1:{free_port()}"
    (folder / "tokens").write_text('admin-token,admin,1,"system:masters"\n')
    subprocess.run(["openssl", "genrsa", "-out", folder / "key"], check=True, capture_output=True)
    etcd = [
        "etcd",
        f"--data-dir={folder}/etcd",
        f"--listen-client-urls={etcd_url}",
        f"--advertise-client-urls={etcd_url}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
    ]
    server = [
        program,
        f"--etcd-servers={etcd_url}",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--cert-dir={folder}/tls",
        f"--token-auth-file={folder}/tokens",
        f"--service-account-key-file={folder}/key",
        f"--service-account-signing-key-file={folder}/key",
        "--service-account-issuer=https://kubernetes.default.svc",
        "--service-cluster-ip-range=10.43.0.0/16",
        "--authorization-mode=RBAC",
        "--allow-privileged",
        # With the cache, a patch is first tried on an outdated object, so its warnings depend on timing.
        "--watch-cache=false",
        "--feature-gates=" + ",".join(f"{gate}=true" for gate in FEATURE_GATES),
    ]
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))
        for command in (etcd, server):
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)
        client = stack.enter_context(contextlib.closing(KubeApiserverClient(port)))
        eventually(lambda: _is_ready(client), "kube-apiserver", 180)
        yield client


def _is_ready(client):
    try:
        return client.send("GET", "/readyz").code == 200
    except OSError:
        client.close()
        return False
