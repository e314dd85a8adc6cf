"""Tests the libcloud provider and the Docker runtime together in a lab cluster.

node1 runs Docker and is an EC2 instance in moto's fake AWS. node2 is an ordinary node outside the cloud.
"""

import json
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.lab.lab import PROGRAM
from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.platforms.adapters import dockerd
from tests.system.platforms.adapters.aws import REGION, ZONE, running_aws

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]
PORT = 5000
MANIFESTS = f"""
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: ebs}}
provisioner: cloud.edgekube.io
volumeBindingMode: WaitForFirstConsumer
allowedTopologies: [{{matchLabelExpressions: [{{key: topology.kubernetes.io/region, values: [{REGION}]}}]}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data}}
spec: {{storageClassName: ebs, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}]
  containers:
  - name: web
    image: {IMAGE}
    command: [sh, -c, "hostname >>/data/index.html; sync; echo started; httpd -f -p 8080 -h /data"]
    volumeMounts: [{{name: data, mountPath: /data}}]
    readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080, nodePort: 30080}}]}}
"""


@pytest.fixture
def disk(tmp_path):
    """Yield a loop device that stands in for the disk that the cloud would attach."""
    subprocess.run(["truncate", "--size=32M", tmp_path / "disk"], check=True)
    device = subprocess.check_output(["losetup", "--find", "--show", tmp_path / "disk"], text=True).strip()
    yield device
    subprocess.run(["losetup", "--detach", device], check=True)


@pytest.fixture
def lab_cluster(tmp_path):
    (tmp_path / "aws.json").write_text('{"key": "AKIATEST", "secret": "test"}')
    cloud = f"libcloud://ec2?region={REGION}&credentials={tmp_path}/aws.json&endpoint=http://127.0.0.1:{PORT}"
    with tempfile.TemporaryDirectory() as root:
        daemon = shlex.join(dockerd.command(Path(root), "/"))
        runtime = f"docker://{root}/docker.sock?data-root={root}"
        programs = {
            "server1": ("sh", "-c", f"exec \"$@\" --cloud '{cloud}'", "-", *PROGRAM),
            "node1": (
                "sh",
                "-c",
                f"pidof dockerd || {daemon} & exec \"$@\" --runtime '{runtime}'",
                "-",
                *PROGRAM,
            ),
        }
        with running_lab(tmp_path, name="adapters", nodes=2, programs=programs) as cluster:
            yield cluster


def test_ec2_volume_and_load_balancer_are_created_and_deleted_with_a_docker_workload(
    disk, lab_cluster, tmp_path
):
    def run_on_server():
        with running_aws(tmp_path, PORT) as aws:
            machine = aws.launch("node1", lab_cluster.lab.address("node1"))
            deploy_and_check(lab_cluster, aws, machine, disk)
            delete_and_check(lab_cluster, aws, machine)

    netns.run_inside(Path(f"/proc/{lab_cluster.lab.machine('server1').handle.pid}/ns/net"), run_on_server)


def kubectl(lab_cluster, *args, **options):
    return lab_cluster.kubectl("--server=https://127.0.0.1:6443", *args, **options)


def get(lab_cluster, *args):
    return json.loads(kubectl(lab_cluster, "get", *args, "-o", "json"))


def deploy_and_check(lab_cluster, aws, machine, disk):
    """Deploy the pod, and check that it serves data from its volume before and after a reboot."""
    lab = lab_cluster.lab
    kubectl(
        lab_cluster, "wait", "node/node1", "--for=jsonpath={.spec.providerID}", "--timeout=120s", timeout=150
    )
    kubectl(lab_cluster, "apply", "-f", "-", stdin=MANIFESTS)
    (volume,) = eventually(
        lambda: [each for each in provisioned_volumes(aws) if each["Attachments"]], "the disk is attached"
    )
    link = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_" + volume["VolumeId"].replace("-", "")
    attach_script = (
        f"mkdir -p /dev/disk; mount -t tmpfs test /dev/disk; mkdir /dev/disk/by-id; ln -s {disk} {link}"
    )
    for boots in (1, 2):
        lab.power("node1", "on")
        lab.run("node1", ["sh", "-ec", attach_script]).check_returncode()
        fetch = [
            "busybox",
            "timeout",
            "3",
            "busybox",
            "wget",
            "-qO-",
            f"http://{lab.address('node2')}:30080/",
        ]
        eventually(
            lambda fetch=fetch, boots=boots: lab.run("client1", fetch).stdout == "web\n" * boots,
            "the pod serves the file from its disk",
            180,
        )
        if boots == 1:
            # Container logs are not synced, but the test reads this one after the power cut.
            lab.disk("node1").sync()
            lab.power("node1", "off")
    kubectl(lab_cluster, "wait", "pod/web", "--for=jsonpath={.status.containerStatuses[0].restartCount}=1")
    assert (
        kubectl(lab_cluster, "logs", "web")
        == kubectl(lab_cluster, "logs", "--previous", "web")
        == "started\n"
    )
    assert kubectl(lab_cluster, "exec", "web", "--", "wget", "-qO-", "http://web.default/") == "web\nweb\n"
    assert get(lab_cluster, "pod/web")["status"]["containerStatuses"][0]["containerID"].startswith(
        "docker://"
    )
    node = get(lab_cluster, "node/node1")
    assert node["metadata"]["labels"]["topology.kubernetes.io/zone"] == ZONE
    assert {"type": "ExternalIP", "address": machine["PublicIpAddress"]} in node["status"]["addresses"]
    assert get(lab_cluster, "service/web")["status"]["loadBalancer"]["ingress"] == [
        {"hostname": aws.balancers()[0]["DNSName"]}
    ]


def delete_and_check(lab_cluster, aws, machine):
    """Delete the workload and the instance, and check that their cloud resources and Node go away."""
    kubectl(lab_cluster, "delete", "-f", "-", stdin=MANIFESTS)
    eventually(
        lambda: not provisioned_volumes(aws) and not aws.balancers(),
        "the disk and the load balancer are deleted",
    )
    aws.ec2.terminate_instances(InstanceIds=[machine["InstanceId"]])
    for node in ("node2", "node1"):
        lab_cluster.lab.power(node, "off")
    kubectl(lab_cluster, "wait", "node/node1", "--for=delete", "--timeout=150s", timeout=180)
    assert kubectl(lab_cluster, "get", "nodes", "-o", "name") == "node/node2\n"


def provisioned_volumes(aws):
    return aws.ec2.describe_volumes(Filters=[{"Name": "tag:Name", "Values": ["pvc-*"]}])["Volumes"]
