"""Operates `edgekube backup` in a lab whose nodes are behind NAT, so that backups use their data budgets.

The destination is a directory. The SQLite writer runs in a pod, with the host's Python.
"""

import http.client
import json
from pathlib import Path

import pytest

from edgekube.api.edge.backups import BACKUPS_PATH, CONFIGURATION_PATH, gateway_path
from edgekube.config.paths import AgentPaths
from edgekube.lib.net.tls import verifying_context
from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(1200)]

# Each transaction changes pages all over the file, so a copy that is not atomic has a wrong sum.
WRITER = """
import random, sqlite3, time
db = sqlite3.connect("/data/bank.db")
db.executescript('''
    PRAGMA synchronous=OFF;
    CREATE TABLE IF NOT EXISTS accounts (id integer PRIMARY KEY, balance integer, filler blob)
''')
with db:
    db.executemany("INSERT OR IGNORE INTO accounts VALUES (?, 0, randomblob(2000))", zip(range(10000)))
queries = ("PRAGMA integrity_check", "SELECT sum(balance) FROM accounts", "SELECT -balance FROM accounts")
verdict, total, count = (db.execute(each).fetchone()[0] for each in queries)
print(verdict, total, count, flush=True)
for count in range(count + 1, count + 200000):
    with db:
        db.execute("UPDATE accounts SET balance = balance - 1 WHERE id = 0")
        db.execute("UPDATE accounts SET balance = balance + 1 WHERE id = ?", (random.randrange(1, 10000),))
    if count % 50 == 0:
        print(count, flush=True)
    time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def destination(tmp_path_factory):
    return tmp_path_factory.mktemp("destination")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, destination):
    with running_lab(tmp_path_factory.mktemp("backup") / "lab", name="backup", nodes=2, sites=1) as running:
        assert "server: saved locally" in backup(running, "add")
        rarely = ("--schedule=0 0 29 2 *", "--verify-schedule=0 0 29 2 *")
        printed = backup(running, "configure", str(destination), "--yes", *rarely)
        assert "edgekube backup key" in printed
        yield running


def backup(cluster, *arguments, fails=False):
    result = cluster.run([str(BIN / "edgekube"), "backup", *arguments], timeout=300)
    output = result.stdout + result.stderr
    print("$ edgekube backup", *arguments, f"\n{output}")
    assert bool(result.returncode) == fails, cluster.logs()
    return output if fails else result.stdout


class App:
    """A pod with a claim of the same name."""

    def __init__(self, cluster, name, *, namespace="default", node="node1", script=""):
        self.cluster = cluster
        self.name = name
        self.namespace = namespace
        programs = [each for each in ("usr", "lib", "lib64") if script and Path("/", each).exists()]
        container = {
            "image": IMAGE,
            "command": ["/usr/bin/python3", "-c", script] if script else ["sleep", "3600"],
            "volumeMounts": [
                {"name": each, "mountPath": f"/{each}", "readOnly": each != "data"}
                for each in ("data", *programs)
            ],
        }
        spec = {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 1,
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": name}},
                *({"name": each, "hostPath": {"path": f"/{each}"}} for each in programs),
            ],
        }
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        path = f"/api/v1/namespaces/{namespace}"
        cluster.api.json(
            "POST", f"{path}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": claim}
        )
        cluster.api.json("POST", f"{path}/pods", pod_manifest(name, spec, container=container))
        self.kubectl("wait", f"pod/{name}", "--for=condition=Ready", "--timeout=5m")
        self.volume = cluster.api.json("GET", f"{path}/persistentvolumeclaims/{name}")["spec"]["volumeName"]

    def kubectl(self, *arguments, check=True):
        return self.cluster.kubectl("--namespace", self.namespace, *arguments, check=check, timeout=330)

    def write(self, text):
        self.kubectl("exec", self.name, "--", "sh", "-c", f"echo {text} > /data/file")

    def expect(self, text):
        command = ("exec", self.name, "--", "cat", "/data/file")
        wait(lambda: self.kubectl(*command, check=False) == f"{text}\n", f"{self.name} reads {text!r}")

    def status(self):
        return self.cluster.api.json("GET", f"/apis/edgekube.io/v1/localvolumes/{self.volume}").get(
            "status", {}
        )

    def newest_backup(self):
        return wait(lambda: self.status().get("backup", {}).get("id"), f"{self.name} has a backup")

    def log(self):
        return self.kubectl("logs", self.name, check=False).splitlines() or [""]


def wait(condition, what):
    return eventually(condition, what, seconds=300, interval=1)


def status_for_node(cluster, node, method, path):
    """Send a request with a node's own certificate, and return the HTTP status."""
    paths = AgentPaths(cluster.lab.options.directory / node / "agent")
    context = verifying_context(cafile=paths.api_authority)
    context.load_cert_chain(paths.api_certificate, paths.key)
    connection = http.client.HTTPSConnection(
        "127.0.0.1", cluster.lab.options.port, context=context, timeout=120
    )
    try:
        connection.request(method, path)
        return connection.getresponse().status
    finally:
        connection.close()


def test_changing_one_setting_keeps_the_others_and_hides_the_key(cluster):
    key = backup(cluster, "key").strip()
    printed = backup(cluster, "configure", "--keep-daily=0")
    assert "last 5, daily 0, weekly 4" in printed
    assert "0 0 29 2 *" in printed
    assert key not in printed
    assert "cron schedule" in backup(cluster, "configure", "--schedule=nightly", fails=True)
    assert backup(cluster, "key").strip() == key


def test_database_that_is_written_during_its_backup_is_restored_consistently(cluster):
    app = App(cluster, "bank", script=WRITER)
    wait(lambda: len(app.log()) > 1, "the writer commits transactions")
    before = int(app.log()[-1])
    backup(cluster, "add", "bank")
    after = int(app.log()[-1]) + 50
    wait(lambda: int(app.log()[-1]) > after, "the writer continues after the freeze")

    assert "--yes" in backup(cluster, "restore", "bank", fails=True)
    assert app.log()[0] == "ok 0 0"
    backup(cluster, "restore", "bank", "--yes")
    wait(lambda: (log := app.log())[0] != "ok 0 0" and log[-1].isdigit(), "the writer has restarted")
    verdict, total, count = app.log()[0].split()
    assert (verdict, total) == ("ok", "0")
    assert before <= int(count) <= after
    app.kubectl("delete", "pod/bank", "pvc/bank")


def test_namespace_is_restored_including_a_claim_that_was_created_again(cluster):
    cluster.kubectl("create", "namespace", "shop")
    kept = App(cluster, "orders", namespace="shop")
    deleted = App(cluster, "pictures", namespace="shop")
    outside = App(cluster, "orders", node="node2")
    for app in (kept, deleted, outside):
        app.write(f"old {app.name}")
    assert "server: backed up" in backup(cluster, "add")
    moment = max(
        each.get("recordedAt", each["time"])
        for each in json.loads(backup(cluster, "list", "-o", "json"))["items"]
    )
    deleted.kubectl("delete", "pod/pictures", "pvc/pictures")
    created = App(cluster, "pictures", namespace="shop", node="node2")
    for app in (kept, created, outside):
        app.write("new")
    created.newest_backup()

    restore = ("restore", "--all", "--namespace=shop", "--yes")
    assert "deleted and created again" in backup(cluster, *restore, fails=True)
    backup(cluster, *restore, f"--before={moment}")
    kept.expect("old orders")
    created.expect("old pictures")
    outside.expect("new")

    assert "still exists" in backup(cluster, "remove", kept.volume, "--yes", fails=True)
    backup(cluster, "remove", deleted.volume, "--yes")
    listed = backup(cluster, "list", "--namespace=shop")
    assert [each.volume in listed for each in (kept, deleted, outside)] == [True, False, False]


def test_restore_of_a_damaged_backup_keeps_the_present_data(cluster, destination):
    app = App(cluster, "damaged")
    app.write("old")
    backup(cluster, "add", "damaged")
    assert "intact" in backup(cluster, "verify", "damaged")
    app.write("new")
    for pack in destination.glob(f"**/{app.volume}/data/*/*"):
        with pack.open("r+b") as file:
            file.write(b"damage")
    assert "cannot restore the backup" in backup(cluster, "restore", "damaged", "--yes", fails=True)
    app.expect("new")
    assert "default/damaged" in backup(cluster, "verify", "damaged", fails=True)
    app.kubectl("delete", "pod/damaged", "pvc/damaged")


@pytest.fixture
def postponed(cluster):
    """An app on node1 with one backup, and with a second one that waits for the data budget."""
    app = App(cluster, "metered")
    app.newest_backup()
    cluster.kubectl("annotate", "node/node1", "edgekube.io/data-budget=1k")
    app.kubectl("wait", "node/node1", "--for=condition=OverBudget", "--timeout=5m")
    assert "stays requested" in backup(cluster, "add", "metered", "--timeout=2s", fails=True)
    wait(lambda: "spent today's edgekube.io/data-budget" in str(app.status()), "the backup waits")
    yield app
    cluster.kubectl("annotate", "node/node1", "edgekube.io/data-budget-")
    app.kubectl("delete", "pod/metered", "pvc/metered")


def test_backup_waits_for_the_data_budget(cluster, destination, postponed):
    first = postponed.newest_backup()
    assert [each.name for each in destination.glob(f"**/{postponed.volume}/snapshots/*")] == [first]
    cluster.kubectl("annotate", "--overwrite", "node/node1", "edgekube.io/data-budget=100G")
    wait(lambda: postponed.newest_backup() != first, "the backup runs without another request")


def test_node_cannot_read_or_delete_the_backups_of_another_node(cluster, postponed):
    # The waiting backup keeps the gateway open for node1.
    repository = gateway_path(postponed.volume)
    snapshot = f"{repository}snapshots/{postponed.newest_backup()}"
    forbidden = (
        ("DELETE", snapshot),
        ("POST", f"{repository}open-for-restore"),
        ("GET", BACKUPS_PATH),
        ("GET", CONFIGURATION_PATH),
    )
    for request in forbidden:
        assert [status_for_node(cluster, node, *request) for node in ("node1", "node2")] == [403, 403]
    for request in (
        ("POST", f"{repository}open-for-backup"),
        ("GET", f"{repository}keys/"),
        ("GET", snapshot),
    ):
        assert [status_for_node(cluster, node, *request) for node in ("node1", "node2")] == [200, 403]
