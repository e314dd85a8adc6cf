"""Cuts the power of a whole cluster, and boots the nodes of a protected volume without the server."""

import json
import time

import pytest

from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.waiting import eventually

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

TAINT = "node.kubernetes.io/out-of-service"
# Each start adds a line to the volume, and copies all lines to a directory of the host.
MANIFESTS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: copied}
provisioner: edgekube.io/local-path
volumeBindingMode: WaitForFirstConsumer
parameters: {copies: "2", copyInterval: 10s}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: app}
spec:
  selector: {matchLabels: {app: app}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: copied, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: witness, hostPath: {path: WITNESS}}]
      containers:
        - name: app
          image: IMAGE
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts: [{name: data, mountPath: /data}, {name: witness, mountPath: /witness}]
          command:
            - sh
            - -ec
            - |
              echo $NODE >> /data/starts
              head -c 5000000 /dev/urandom > /data/noise
              sync -f /data
              cat /data/starts > /witness/starts
              exec sleep 900
"""


class Home:
    def __init__(self, cluster, witness):
        self.cluster = cluster
        self.starts = witness / "starts"
        witness.mkdir()
        self.starts.touch()
        self.starts.chmod(0o666)
        cluster.create(MANIFESTS.replace("WITNESS", str(witness)).replace("IMAGE", IMAGE))

    def wait(self, condition, what):
        started_at = time.monotonic()
        try:
            return eventually(condition, what, seconds=150, interval=1)
        except pytest.fail.Exception:
            print(self.cluster.kubectl("get", "localvolumes", "-o", "yaml", check=False), self.cluster.logs())
            raise
        finally:
            print(f"{time.monotonic() - started_at:.0f} s until {what}")

    def volume(self):
        return self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"][0]

    def power(self, state, *machines):
        for each in machines:
            self.cluster.lab.power(each, state)

    def wait_for_starts(self, *nodes):
        self.wait(lambda: tuple(self.starts.read_text().split()) == nodes, f"the volume holds {nodes}")

    def wait_for_status(self, text):
        self.wait(lambda: text in " ".join(self.cluster.edgekube("status").stdout.split()), text)

    def edgekube_on(self, node, *arguments):
        return self.cluster.lab.run(node, [str(BIN / "edgekube"), *arguments])


def test_app_returns_without_the_server_and_only_the_owner_can_take_its_volume_away(tmp_path):
    with running_lab(tmp_path / "lab", name="alone", nodes=2) as cluster:
        lab = cluster.lab
        home = Home(cluster, tmp_path / "witness")
        primary = home.wait(home.starts.read_text, "the pod runs").strip()
        (standby,) = set(lab.names) - {primary}
        home.wait(lambda: "hasCopy" in json.dumps(home.volume()), "the standby has a copy")

        # The server gets a proof that the primary is off, which the next boot makes false.
        home.power("off", primary, standby)
        cluster.kubectl("taint", "node", primary, f"{TAINT}=nodeshutdown:NoExecute")
        home.wait(lambda: not lab.ready(primary), "the primary is offline")
        home.power("off", "server1")
        home.power("on", primary, standby)
        home.wait_for_starts(primary, primary)
        counter = ["awk", "/eth0/ {print $2}", "/proc/net/dev"]
        home.wait(lambda: int(lab.run(standby, counter).stdout) > 5_000_000, "copies continue")
        time.sleep(20)  # The standby completes that copy.

        # Without its standby, the primary needs the owner.
        home.power("off", primary, standby)
        home.power("on", primary)
        home.wait(
            lambda: "edgekube volume force-start" in home.edgekube_on(primary, "status", "--local").stdout,
            "the local status names the override",
        )
        home.wait_for_starts(primary, primary)
        assert home.edgekube_on(primary, "volume", "force-start", "--yes").returncode == 0
        home.wait_for_starts(primary, primary, primary)

        # The promise has survived the standby's power cut, so no second pod starts.
        lab.link(primary, "down")
        home.power("on", "server1", standby)
        home.wait_for_status("has booted without the server")
        home.wait_for_status("edgekube volume use-standby data-app-0")
        home.wait_for_starts(primary, primary, primary)

        # The primary dies, and the owner continues with the copy that was made without the server.
        home.power("off", primary)
        result = cluster.edgekube("volume", "use-standby", "data-app-0", "--yes")
        assert result.returncode == 0, result.stderr
        home.wait_for_starts(primary, primary, standby)

        home.power("on", primary)
        lab.link(primary, "up")
        home.wait_for_status("VolumeDiverged")
        assert "set-aside/1" in cluster.edgekube("volume", "list").stdout
