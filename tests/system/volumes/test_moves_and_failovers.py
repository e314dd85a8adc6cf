"""Moves volumes between the two nodes of a lab, and fails them over through fencing and a removed node.

A pod appends the same lines to two volumes and to a file of the host. That file shows what was written, and
whether two pods wrote at the same time.
"""

import json
from pathlib import Path

import pytest

from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.volumes.node_files import read_set_aside

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

CLAIMS = ("first", "second")
SCRIPT = """
write() { echo "$NODE $1" | tee -a /first/lines /second/lines >> /witness/lines; }
trap 'sleep 2; write stopped; exit' TERM
while true; do write $((count += 1)); sleep 0.2; done
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("moves") / "lab", name="moves", nodes=2) as running:
        yield running


def manifests(name, witness, *, copies, interval, is_fenced):
    container = {
        "name": "writer",
        "image": IMAGE,
        "command": ["sh", "-c", SCRIPT],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "volumeMounts": [{"name": each, "mountPath": f"/{each}"} for each in (*CLAIMS, "witness")],
    }
    pod = {"containers": [container], "volumes": [{"name": "witness", "hostPath": {"path": str(witness)}}]}
    meta = {"labels": {"app": name}}
    if is_fenced:
        meta["annotations"] = {"edgekube.io/when-offline": "stop"}
        toleration = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}
        pod["tolerations"] = [
            {"key": f"node.kubernetes.io/{key}", **toleration} for key in ("unreachable", "not-ready")
        ]
    claim = {
        "storageClassName": name,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Mi"}},
    }
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": "edgekube.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"copies": str(copies), "copyInterval": interval},
    }
    spec = {
        "selector": {"matchLabels": meta["labels"]},
        "template": {"metadata": meta, "spec": pod},
        "volumeClaimTemplates": [{"metadata": {"name": each}, "spec": claim} for each in CLAIMS],
    }
    stateful_set = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": [storage_class, stateful_set]})


class Writer:
    """A StatefulSet that starts on the node `old`, and is expected to continue on the node `new`."""

    def __init__(self, cluster, witness, *, name, copies=2, interval="10s", is_fenced=False):
        self.cluster = cluster
        self.name = name
        self.witness = witness / "lines"
        self.witness.touch()
        self.witness.chmod(0o666)
        witness.chmod(0o777)
        text = manifests(name, witness, copies=copies, interval=interval, is_fenced=is_fenced)
        cluster.kubectl("apply", "-f", "-", stdin=text)
        self.old = self.wait(self.written, "the pod writes")[0].split()[0]
        self.new = "node2" if self.old == "node1" else "node1"
        self.wait(lambda: self.count_reports("state", "Ready") == copies * len(CLAIMS), "all copies exist")

    def wait(self, condition, what):
        try:
            return eventually(condition, what, seconds=180, interval=0.5)
        except pytest.fail.Exception:
            print(*self.volumes(), self.cluster.kubectl("get", "pods,events"), self.cluster.logs(), sep="\n")
            raise

    def written(self):
        return self.witness.read_text().splitlines()

    def volumes(self):
        volumes = self.cluster.api.json("GET", "/apis/edgekube.io/v1/localvolumes")["items"]
        return [each for each in volumes if each["spec"]["claimName"].endswith(f"-{self.name}-0")]

    def reports(self):
        return [report for each in self.volumes() for report in each.get("status", {}).get("nodes", ())]

    def count_reports(self, field, value):
        return sum(report.get(field) == value for report in self.reports())

    def paths(self):
        return [Path(each["path"]) for volume in self.volumes() for each in volume["spec"]["placements"]]

    def wait_for_copied_lines(self):
        """Wait for two more copies, because the first may have started before the pod's first write."""
        seen = set()

        def has_copies():
            for volume in self.volumes():
                copies = (copy for report in volume["status"]["nodes"] for copy in report.get("standbys", ()))
                seen.update((volume["metadata"]["name"], copy["time"]) for copy in copies if "time" in copy)
            return len(seen) >= 3 * len(CLAIMS)

        self.wait(has_copies, "the standby has received lines")

    def read_volume(self, claim):
        command = ("exec", f"{self.name}-0", "--", "cat", f"/{claim}/lines")
        self.wait(lambda: self.cluster.kubectl(*command, check=False).startswith("node"), "the pod runs")
        return self.cluster.kubectl(*command).splitlines()

    def old_lines(self, lines):
        return [line for line in lines if line.startswith(self.old)]

    def surviving_lines(self):
        """Wait for the pod on the new node, and return the old node's lines in each volume."""
        self.wait(lambda: f"{self.new} 10" in self.written(), f"the pod writes on {self.new}")
        written = self.written()
        assert not self.old_lines(written[written.index(f"{self.new} 1") :]), "two pods wrote at once"
        return [self.old_lines(self.read_volume(claim)) for claim in CLAIMS]

    def assert_no_loss(self):
        for lines in self.surviving_lines():
            assert lines == self.old_lines(self.written())
            assert lines[-1] == f"{self.old} stopped"

    def assert_failover(self):
        first, second = self.surviving_lines()
        assert abs(len(first) - len(second)) <= 1, "the volumes are from different moments"
        for lines in (first, second):
            assert lines
            assert lines == self.written()[: len(lines)]
        events = self.cluster.kubectl(
            "get", "events", f"--field-selector=involvedObject.name=first-{self.name}-0"
        )
        assert f"fails over from {self.old} to {self.new}. Up to" in events

    def delete(self):
        paths = self.paths()
        self.cluster.kubectl("delete", "statefulset", self.name)
        self.cluster.kubectl("delete", "pvc", "-l", f"app={self.name}")

        def is_pruned():
            self.cluster.edgekube("backup", "remove", "--prune", "--yes")
            return not self.volumes()

        self.wait(is_pruned, "the LocalVolumes are deleted")
        assert not remains_of(paths)
        self.wait(
            lambda: self.name not in self.cluster.kubectl("get", "pv"), "the PersistentVolumes are deleted"
        )


def remains_of(paths):
    return [found for path in paths for found in path.parent.glob(f"{path.name}*")]


def test_move_takes_both_volumes_without_loss_and_frees_the_old_disk(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="moved", copies=1)
    old_paths = writer.paths()
    assert remains_of(old_paths)
    result = cluster.edgekube("volume", "move", "first-moved-0", "--to", writer.new)
    assert result.returncode == 0, result.stderr
    writer.assert_no_loss()
    writer.wait(lambda: not remains_of(old_paths), "the old node has deleted its data")
    writer.delete()


def test_running_pod_stops_once_for_its_conversion_and_only_with_consent(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="plain", copies=1)
    stopped = f"{writer.old} stopped"
    cluster.kubectl("annotate", "pvc", "first-plain-0", "edgekube.io/copies=2")
    writer.wait(
        lambda: "allow-conversion=true" in cluster.edgekube("status").stdout, "status has the command"
    )
    assert stopped not in writer.written()
    cluster.kubectl("annotate", "pvc", "first-plain-0", "edgekube.io/allow-conversion=true")
    writer.wait(lambda: writer.count_reports("state", "Ready") == 2 * len(CLAIMS), "all copies exist")
    for claim in CLAIMS:
        assert writer.read_volume(claim).count(stopped) == 1
    writer.delete()


def test_protected_claims_are_copied_only_where_their_pod_may_run(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="confined", copies=1)
    label = "node-restriction.kubernetes.io/trusted"
    cluster.kubectl("label", "node", writer.old, f"{label}=yes")
    confined = {"spec": {"replicas": 0, "template": {"spec": {"nodeSelector": {label: "yes"}}}}}
    cluster.kubectl("patch", "statefulset", "confined", "--patch", json.dumps(confined))
    refused = cluster.edgekube("volume", "protect", "first-confined-0", "--yes")
    assert f"{writer.new} cannot run the pod of StatefulSet/confined" in refused.stderr
    assert len(writer.paths()) == len(CLAIMS)
    cluster.kubectl("label", "node", writer.new, f"{label}=yes")
    protected = cluster.edgekube("volume", "protect", "first-confined-0")
    assert f"second-confined-0 has a standby copy on {writer.new}" in protected.stdout, protected.stderr
    writer.wait(
        lambda: cluster.edgekube("volume", "list").stdout.count("current") == len(CLAIMS),
        "the copies are current",
    )
    assert not any("imageError" in each for each in writer.reports())
    cluster.edgekube("volume", "unprotect", "second-confined-0", "--yes").check_returncode()
    writer.wait(lambda: len(writer.paths()) == len(CLAIMS), "the copies are deleted")
    writer.delete()


def test_node_can_be_turned_off_without_loss_as_soon_as_it_is_drained(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="drained", interval="1h")
    cluster.kubectl("drain", writer.old, "--ignore-daemonsets", timeout=180)
    assert not any("transition" in each["spec"] for each in writer.volumes())
    cluster.lab.cut_power(writer.old)
    writer.assert_no_loss()
    # Until the server has noticed the power cut, it still shows the node's old readiness and copies.
    writer.wait(lambda: not cluster.lab.ready(writer.old), "the old node is NotReady")
    cluster.lab.start_node(writer.old)
    cluster.lab.wait_ready([writer.old])
    cluster.kubectl("uncordon", writer.old)
    writer.wait(lambda: writer.count_reports("state", "Ready") == 2 * len(CLAIMS), "the old node has copies")
    # The final copy of this move is written into the image that the old node has handed over.
    cluster.edgekube("volume", "move", "first-drained-0", "--to", writer.old).check_returncode()
    writer.wait(
        lambda: writer.written().count(f"{writer.old} 1") == 2, "the pod writes on the old node again"
    )
    expected = writer.written()
    for claim in CLAIMS:
        assert writer.read_volume(claim)[: len(expected)] == expected
    writer.delete()


def test_fenced_pod_fails_over_and_the_returning_node_sets_its_data_aside(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="fenced", is_fenced=True)
    writer.wait_for_copied_lines()
    cluster.lab.link(writer.old, "down")
    writer.assert_failover()
    cluster.lab.link(writer.old, "up")

    def set_aside():
        reports = [
            each for each in writer.reports() if each.get("setAsidePaths") and each.get("state") == "Ready"
        ]
        return reports if len(reports) == len(CLAIMS) else None

    for report in writer.wait(set_aside, "the old node is the standby"):
        text = read_set_aside(cluster.lab, writer.old, report["setAsidePaths"][-1], name="lines")
        assert text.splitlines() == writer.old_lines(writer.written())
    writer.assert_failover()
    writer.delete()


def test_standby_takes_over_lost_data_only_after_the_running_pod_has_stopped(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="lost")
    writer.wait_for_copied_lines()
    # As after a lazy unmount, the container keeps writing to a directory that the node cannot find.
    for volume in writer.volumes():
        (path,) = (Path(each["path"]) for each in volume["spec"]["placements"] if each["node"] == writer.old)
        Path(f"{path}.edgekube/image").rename(path.with_name(f"hidden-{path.name}"))
        cluster.lab.run(writer.old, ["umount", "--lazy", str(path)]).check_returncode()
    writer.wait(lambda: writer.count_reports("state", "Missing") == len(CLAIMS), "the loss is reported")
    refused = cluster.edgekube("volume", "start-empty", "first-lost-0", "--yes")
    assert f"Node {writer.new} has a standby copy" in refused.stderr
    assert f"{writer.old} stopped" not in writer.written()
    result = cluster.edgekube("volume", "use-standby", "first-lost-0", "--yes")
    assert result.returncode == 0, result.stderr
    assert f"{writer.old} stopped" in writer.written()
    writer.assert_failover()
    writer.delete()


def test_restored_server_returns_to_the_node_that_a_volume_has_moved_to(cluster, tmp_path):
    writer = Writer(cluster, tmp_path, name="restored", copies=1)
    old_paths = writer.paths()
    snapshot = str(tmp_path / "snapshot")
    cluster.edgekube("backup", "export", snapshot).check_returncode()
    cluster.edgekube("volume", "move", "first-restored-0").check_returncode()
    writer.assert_no_loss()
    writer.wait(lambda: not remains_of(old_paths), "the old node has deleted its data")
    before_restore = writer.written()
    cluster.lab.power("server1", "off")
    data_dir = str(cluster.lab.server_paths.root)
    cluster.edgekube("backup", "restore", snapshot, "--data-dir", data_dir).check_returncode()
    cluster.lab.power("server1", "on")
    writer.wait(
        lambda: cluster.edgekube("volume", "list").stdout.count("DataConflict") == len(CLAIMS),
        "the conflict is reported",
    )
    cluster.lab.wait_ready([writer.new])
    for claim in CLAIMS:
        result = cluster.edgekube("volume", "use-data", f"{claim}-restored-0", "--node", writer.new, "--yes")
        assert result.returncode == 0, result.stderr
    writer.wait(lambda: writer.written().count(f"{writer.new} 1") == 2, "the pod has started again")
    for claim in CLAIMS:
        assert writer.read_volume(claim)[: len(before_restore)] == before_restore
    writer.delete()


def test_restored_server_starts_no_pod_on_outdated_or_empty_data(cluster, tmp_path_factory):
    lab = cluster.lab
    taint = "node.kubernetes.io/out-of-service"
    writer = Writer(cluster, tmp_path_factory.mktemp("stale"), name="stale")
    writer.wait_for_copied_lines()
    snapshot = str(tmp_path_factory.mktemp("saved") / "snapshot")
    cluster.edgekube("backup", "export", snapshot).check_returncode()
    lab.cut_power(writer.old)
    writer.wait(lambda: not lab.ready(writer.old), "the node is offline")
    cluster.kubectl("taint", "node", writer.old, f"{taint}=nodeshutdown:NoExecute")
    writer.assert_failover()
    later = Writer(cluster, tmp_path_factory.mktemp("later"), name="later", copies=1)
    before = {each: each.read_volume("first") for each in (writer, later)}
    stale_lines = writer.old_lines(writer.written())
    writer.wait(lambda: list(lab.server_paths.snapshots.glob("*-placement")), "a snapshot is taken")

    # The store is lost, and the new primary keeps writing behind a partition.
    lab.power("server1", "off")
    lab.link(writer.new, "down")
    for file in lab.server_paths.root.glob("state.db*"):
        file.unlink()
    cluster.edgekube(
        "backup", "restore", snapshot, "--data-dir", str(lab.server_paths.root)
    ).check_returncode()
    lab.power("server1", "on")
    lab.power(writer.old, "on")

    def wait_for_listing(text):
        writer.wait(lambda: cluster.edgekube("volume", "list").stdout.count(text) >= len(CLAIMS), text)

    wait_for_listing("DataUnconfirmed")
    lab.link(writer.new, "up")
    wait_for_listing("DataConflict")
    wait_for_listing("-later-0")
    text = manifests("later", later.witness.parent, copies=1, interval="10s", is_fenced=False)
    cluster.kubectl("apply", "-f", "-", stdin=text)
    writer.wait(lambda: "earlier claim" in cluster.kubectl("get", "events"), "the new claims wait")
    writer.wait(
        lambda: "use-data first-later-0" in cluster.edgekube("status").stdout, "status names the command"
    )
    assert not later.volumes()
    lab.wait_ready([writer.new])
    for each, lines in before.items():
        for claim in CLAIMS:
            result = cluster.edgekube(
                "volume", "use-data", f"{claim}-{each.name}-0", "--node", writer.new, "--yes"
            )
            assert result.returncode == 0, result.stderr
        assert each.read_volume("first")[: len(lines)] == lines
    assert writer.old_lines(writer.written()) == stale_lines
    writer.wait(lambda: writer.count_reports("state", "Ready") == 2 * len(CLAIMS), "copying has resumed")
    later.delete()
    writer.delete()


def test_restored_claim_takes_the_data_of_its_successor_or_deletes_it(cluster, tmp_path_factory):
    earlier = Writer(cluster, tmp_path_factory.mktemp("earlier"), name="again", copies=1)
    snapshot = str(tmp_path_factory.mktemp("saved") / "snapshot")
    cluster.edgekube("backup", "export", snapshot).check_returncode()
    earlier.delete()
    writer = Writer(cluster, tmp_path_factory.mktemp("again"), name="again", copies=1)
    lines = writer.read_volume("first")
    (unwanted,) = (each for each in writer.paths() if "_second-" in each.name)
    cluster.lab.power("server1", "off")
    data_dir = str(cluster.lab.server_paths.root)
    cluster.edgekube("backup", "restore", snapshot, "--data-dir", data_dir).check_returncode()
    cluster.lab.power("server1", "on")

    def run_when_listed(problem, *command, group="volume"):
        writer.wait(lambda: problem in cluster.edgekube("volume", "list", command[1]).stdout, problem)
        result = cluster.edgekube(group, *command, "--yes")
        assert result.returncode == 0, result.stderr

    run_when_listed("DataConflict", "remove", "second-again-0", "--prune", "--only=unclaimed", group="backup")
    writer.wait(lambda: not remains_of([unwanted]), "the unclaimed data is deleted")
    run_when_listed("DataMissing", "start-empty", "second-again-0", "--to", writer.old)
    run_when_listed("DataConflict", "use-data", "first-again-0", "--node", writer.old)
    assert writer.read_volume("first")[: len(lines)] == lines
    cluster.kubectl("delete", "statefulset", "again")


def test_volume_fails_over_when_its_node_is_removed_but_not_when_its_pod_is_deleted(cluster, tmp_path):
    """This test must be the last one, because it leaves only one node."""
    writer = Writer(cluster, tmp_path, name="removed")
    writer.wait_for_copied_lines()
    cluster.lab.cut_power(writer.old)
    writer.wait(lambda: not cluster.lab.ready(writer.old), "the node is offline")
    cluster.kubectl("delete", "pod", "removed-0", "--force")
    refused = cluster.edgekube("volume", "use-standby", "first-removed-0", "--yes")
    assert "may still be running" in refused.stderr
    assert {each["spec"].get("epoch", 1) for each in writer.volumes()} == {1}
    removal = cluster.edgekube("node", "remove", writer.old, "--yes")
    assert removal.returncode == 0, removal.stderr
    writer.assert_failover()
