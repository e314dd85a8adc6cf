"""The life of a fleet under the collection, from bare machines to bare machines; each test begins where the last ended.

Neither laptop nor machines have a default route, and apt has no source.
"""

import json
import re
import shutil
from dataclasses import dataclass, field

import pytest
import yaml

from edgekube.lab import demo
from tests.support.e2e.harness import IMAGE
from tests.support.machines.bundles import bundle_of, current_package, previous_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.laptop import Laptop, invocation, version_of
from tests.support.machines.nspawn import BOOT_ID, PASSWORD, Lan, Machine
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(3600)

LAN = Lan("ansible")
SERVER, PI1, PI2 = MACHINES = [Machine(LAN, name) for name in ("pi0", "pi1", "pi2")]
# The owner of the last one has used podman before, and must still have it in the end.
IMAGES = {SERVER: Image("trixie"), PI1: Image("bookworm"), PI2: Image("trixie", RUNTIME)}
ALL_READY = {machine.name: "Ready" for machine in MACHINES}
THEIR_KUBECONFIG = {
    "current-context": "work",
    "clusters": [{"name": name, "cluster": {"server": f"https://{name}"}} for name in ("work", "edgekube")],
    "contexts": [{"name": name, "context": {"cluster": name, "user": name}} for name in ("work", "edgekube")],
    "users": [{"name": name, "user": {"token": name}} for name in ("work", "edgekube")],
}
# What logins, Ansible, apt and dpkg leave whatever they are used for.
TRACES = re.compile(
    r"/(home/pi|root)/\.ansible|/run/(sudo|agetty)|/var/lib/(sudo|apt)/|/var/cache/|/var/log/(apt|dpkg|alternatives|wtmp)|.*-old$"
    # Of Debian's packages and the journal, until the next boot.
    r"|/run/(adduser|haproxy|mosquitto|podman|issue\.d)$|/run/log/journal/"
    # Of the two units that Debian 13's netavark starts when it is installed, until the next boot as well.
    r"|/run/podman/nv-proxy\.|/run/containers(/networks(/firewall(/firewall-reload\.lock)?)?)?$"
    # An idle podman's own: a service that ends by itself, and empty folders.
    r"|netavark-dhcp-proxy\.service$|/var/lib/(cni(/networks)?|containers(/storage(/tmp)?)?)$"
)
KEEPER = f"""
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: keeper}}
spec:
  selector: {{matchLabels: {{app: keeper}}}}
  template:
    metadata: {{labels: {{app: keeper}}}}
    spec:
      nodeSelector: {{disk: ssd}}
      terminationGracePeriodSeconds: 1
      containers:
      - {{name: c, image: "{IMAGE}", command: [sleep, "9999"], volumeMounts: [{{name: data, mountPath: /data}}]}}
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
"""
CLIENT = "while true; do wget -qO- http://$DEMO_SERVICE_HOST/ 2>&1 || echo failed & sleep 0.1; done"


@dataclass
class History:
    bare: dict[Machine, dict[str, set[str]]] = field(default_factory=dict)

    def flash(self, *machines):
        """Boot the machines from blank cards."""
        for machine in machines:
            if machine.directory.exists():
                machine.destroy()
            host = 10 + MACHINES.index(machine)
            LAN.create(machine.name, IMAGES[machine], host=host, gateway=False, repository=False)
            machine.require_sudo_password()
            machine.power_on()
        for machine in machines:
            machine.wait_until("systemctl is-system-running --wait | grep -E 'running|degraded'")
            self.bare[machine] = machine.state()

    def differences(self, machine):
        now = machine.state()
        return [
            f"{'+' if item in now[kind] else '-'} {kind}: {item}"
            for kind, before in self.bare[machine].items()
            if kind != "users"  # Debian keeps the system users of purged packages.
            for item in sorted(before ^ now[kind])
            if not TRACES.match(item)
        ]


@pytest.fixture(scope="module")
def history():
    with LAN:
        made = History()
        made.flash(*MACHINES)
        yield made


@pytest.fixture(scope="module")
def laptop(history, tmp_path_factory):
    made = Laptop(LAN, tmp_path_factory.mktemp("laptop"))
    bundle_of(previous_package(), made.home / "bundle")
    (made.home / ".kube").mkdir()
    (made.home / ".kube/config").write_text(yaml.safe_dump(THEIR_KUBECONFIG))
    web = demo.deployment()
    web["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 1
    (made.home / "demo.yaml").write_text(yaml.safe_dump_all([web, demo.service()]))
    made.set_up(
        [SERVER],
        [PI1, PI2],
        airgap_dir=str(made.home / "bundle"),
        extra_manifests=["demo.yaml"],
        extra_server_args="--disable traefik --write-kubeconfig-mode 644",
        extra_agent_args="--node-label room=attic",
    )
    return made


def containers(laptop):
    return laptop.kubectl("get", "pods", "-o", "jsonpath={..containerStatuses[*].containerID}")


def test_a_missing_file_stops_the_run_before_the_first_change(laptop):
    (file,) = laptop.home.glob("bundle/debs/bookworm-*/crun_*")
    away = file.rename(laptop.home / "away")
    run = laptop.play("site", fails=True)
    away.rename(file)
    assert file.name in run.output
    assert run.changed == {}


def test_check_mode_shows_the_files_of_bare_hosts_and_changes_nothing(laptop, history):
    run = laptop.play("site", "--check", "--diff")
    for line in ("+role: both", f"+server: https://{SERVER.address}:6443", "+Type=notify", "+edgekube "):
        assert line in run.output
    for machine in MACHINES:
        assert history.differences(machine) == []
        assert not list(machine.path("/var/tmp").glob("edgekube*"))


def test_site_makes_three_ready_nodes_and_logs_no_secret(laptop):
    run = laptop.play("site", "-vvv", "--diff")
    assert laptop.nodes() == ALL_READY
    assert laptop.kubectl("get", "nodes", "-l", "room=attic", "-o", "name").split() == [
        "node/pi1",
        "node/pi2",
    ]
    admin = yaml.safe_load(SERVER.path("/var/lib/edgekube/server/admin.kubeconfig").read_text())
    secrets = [machine.path("/etc/edgekube/token").read_text().strip()[-16:] for machine in (PI1, PI2)]
    secrets.append(PASSWORD)
    logs = (
        run.output
        + laptop.log.read_text()
        + "".join(machine.run("journalctl -o export") for machine in MACHINES)
    )
    assert [each for each in (*secrets, admin["users"][0]["user"]["client-key-data"]) if each in logs] == []
    laptop.kubectl("wait", "--for=create", "service/demo", "--timeout=120s")
    laptop.kubectl("rollout", "status", "deployment/demo", "--timeout=120s")


def test_a_second_run_changes_nothing_and_other_contexts_stay(laptop):
    assert laptop.play("site").changed == {}
    merged = yaml.safe_load((laptop.home / ".kube/config").read_text())
    assert merged["current-context"] == "work"
    for section in ("clusters", "contexts", "users"):
        assert merged[section][:-1] == THEIR_KUBECONFIG[section]
    assert yaml.safe_load((laptop.home / ".kube/config.bak").read_text()) == THEIR_KUBECONFIG


def test_an_upgrade_fails_no_request_and_restarts_no_container(laptop):
    shutil.rmtree(laptop.home / "bundle")
    package = current_package()
    bundle_of(package, laptop.home / "bundle")
    place = json.dumps({"spec": {"nodeName": PI1.name, "terminationGracePeriodSeconds": 1}})
    laptop.kubectl(
        "run", "client", f"--image={IMAGE}", f"--overrides={place}", "--command", "--", "sh", "-c", CLIENT
    )
    laptop.kubectl("wait", "--for=condition=Ready", "pod/client", "--timeout=120s")
    before = containers(laptop)
    old = version_of(SERVER)
    services = {(machine, "agent") for machine in MACHINES} | {(SERVER, "server")}
    started = {invocation(*each) for each in services}
    laptop.play("upgrade")
    new = package.name.split("_")[1]
    assert {version_of(machine) for machine in MACHINES} == {new} != {old}
    assert not started & {invocation(*each) for each in services}
    answers = laptop.kubectl("logs", "client").splitlines()
    assert [line for line in answers if not line.startswith("Hello")] == []
    assert len(set(answers)) == 2
    assert containers(laptop) == before
    laptop.kubectl("delete", "pod", "client", "--wait=false")
    print(f"{old} to {new}: {len(answers)} requests, 0 failed")


def test_a_changed_setting_restarts_only_its_service(laptop):
    server = invocation(SERVER, "server")
    agent = invocation(SERVER, "agent")
    change = {"server_config_yaml": "kubelet-arg: [max-pods=20]"}
    run = laptop.play("site", "--limit=server", "--check", "--diff", **change)
    assert re.findall(r"^[-+]\w.*", run.output, re.MULTILINE) == ['+max-pods: "20"']
    assert invocation(SERVER, "agent") == agent
    assert laptop.play("site", "--limit=server", **change).changed == {SERVER.address: 1}
    assert invocation(SERVER, "server") == server
    laptop.kubectl("wait", "node/pi0", "--for=jsonpath={.status.capacity.pods}=20")


def test_the_inventory_plugin_reads_the_cluster(laptop):
    keyed = [{"key": "edgekube_labels.room", "prefix": "room"}]
    source = {"plugin": "edgekube.fleet.cluster", "context": "shed", "keyed_groups": keyed}
    (laptop.home / "edgekube.yml").write_text(yaml.safe_dump(source))
    found = json.loads(laptop.run("ansible-inventory", "-i", "edgekube.yml", "--list"))
    assert found["server"]["hosts"] == ["pi0"]
    assert found["agent"]["hosts"] == found["room_attic"]["hosts"] == ["pi1", "pi2"]
    assert "pong" in laptop.run("ansible", "-i", "edgekube.yml", "pi2", "-m", "ping")


def test_a_node_is_removed_and_added(laptop, history):
    laptop.play("remove_node", node=PI2.address)
    assert laptop.nodes().keys() == {"pi0", "pi1"}
    assert history.differences(PI2) == []
    assert laptop.play("add_node").changed.keys() == {PI2.address}
    assert laptop.nodes() == ALL_READY


def test_all_reboot_and_a_cordon_stays(laptop):
    laptop.kubectl("cordon", "pi2")
    boots = {machine.run(f"cat {BOOT_ID}") for machine in MACHINES}
    laptop.play("reboot", edgekube_drain=True)
    assert not boots & {machine.run(f"cat {BOOT_ID}") for machine in MACHINES}
    assert laptop.nodes() == ALL_READY | {"pi2": "Ready,SchedulingDisabled"}
    laptop.kubectl("uncordon", "pi2")


def test_after_a_restore_on_blank_cards_pods_find_their_data(laptop, history):
    laptop.kubectl("label", "node", "pi2", "disk=ssd", "--overwrite")
    laptop.kubectl("create", "secret", "generic", "door", "--from-literal=code=sesame")
    laptop.kubectl("apply", "-f", "-", stdin=KEEPER)
    laptop.kubectl("rollout", "status", "statefulset/keeper", "--timeout=120s")
    laptop.kubectl("exec", "keeper-0", "--", "sh", "-c", "echo precious > /data/file")
    laptop.play("backup", backup_volumes=True)
    assert b"PRIVATE KEY" not in (laptop.home / "backups/shed/latest/snapshot").read_bytes()
    kubeconfig = (laptop.home / ".kube/config").read_text()
    untouched = invocation(PI1, "agent")

    history.flash(SERVER, PI2)
    refused = laptop.play("site", fails=True)
    assert "edgekube.fleet.restore" in refused.output
    assert refused.changed == {}
    assert PI1.address not in laptop.play("restore").changed
    (laptop.home / ".kube/config").write_text(kubeconfig)
    assert laptop.nodes() == ALL_READY
    assert invocation(PI1, "agent") == untouched
    assert laptop.kubectl("get", "secret", "door", "-o", "jsonpath={.data.code}") == "c2VzYW1l"
    read = ["kubectl", "--context=shed", "exec", "keeper-0", "--", "cat", "/data/file"]
    assert eventually(lambda: LAN.attempt(read, **laptop.options).stdout, "the pod runs", 180) == "precious\n"


def test_reset_leaves_the_lists_as_they_were(laptop, history):
    laptop.play("reset")
    assert {machine.name: history.differences(machine) for machine in MACHINES} == {
        name: [] for name in ALL_READY
    }
    assert laptop.play("reset").changed == {}
