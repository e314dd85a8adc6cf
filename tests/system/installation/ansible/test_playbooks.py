"""Tests the Ansible collection on systemd-nspawn machines, from installation to removal.

The tests run in order, and each starts from the state that the previous one left. Neither the laptop (the
Ansible control node) nor the machines have a default route, and apt has no package source.
"""

import base64
import json
import re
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
# The last machine already has podman installed, and must still have it after edgekube is removed.
IMAGES = {SERVER: Image("trixie"), PI1: Image("bookworm"), PI2: Image("trixie", RUNTIME)}
ALL_READY = {machine.name: "Ready" for machine in MACHINES}
EXISTING_KUBECONFIG = {
    "current-context": "work",
    "clusters": [{"name": name, "cluster": {"server": f"https://{name}"}} for name in ("work", "edgekube")],
    "contexts": [{"name": name, "context": {"cluster": name, "user": name}} for name in ("work", "edgekube")],
    "users": [{"name": name, "user": {"token": name}} for name in ("work", "edgekube")],
}
# Files that logins, Ansible, apt and dpkg always leave behind, regardless of what is installed.
IGNORED_LEFTOVERS = re.compile(
    r"/(home/pi|root)/\.ansible|/run/(sudo|agetty)|/var/lib/(sudo|apt)/|/var/cache/|/var/log/(apt|dpkg|alternatives|wtmp)|.*-old$"
    # Runtime files of Debian's packages and the journal, which remain until the next boot.
    r"|/run/(adduser|haproxy|mosquitto|podman|issue\.d)$|/run/log/journal/"
    # Files of the two units that Debian 13's netavark starts on installation. They also remain until the next
    # boot.
    r"|/run/podman/nv-proxy\.|/run/containers(/networks(/firewall(/firewall-reload\.lock)?)?)?$"
    # The bytecode of Debian's py3compile, which dpkg runs for each Python package, such as Apprise.
    r"|/usr/share/python3/debpython/__pycache__"
    # The empty home of the system user that Debian's docker-registry creates and never removes.
    r"|/var/lib/docker-registry$"
    # Leftovers of an idle podman: a service that exits by itself, and empty folders.
    r"|netavark-dhcp-proxy\.service$|/var/lib/(cni(/networks)?|containers(/storage(/tmp)?)?)$"
)
STATEFUL_SET = f"""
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
"""  # noqa: E501
CLIENT_SCRIPT = "while true; do wget -qO- http://$DEMO_SERVICE_HOST/ 2>&1 || echo failed & sleep 0.1; done"


@dataclass
class Baseline:
    """Records the state of each freshly flashed machine, for comparison after edgekube is removed."""

    initial_state: dict[Machine, dict[str, set[str]]] = field(default_factory=dict)

    def flash(self, *machines):
        """Boot the machines from fresh images, and record their initial state."""
        for machine in machines:
            if machine.directory.exists():
                machine.destroy()
            host = 10 + MACHINES.index(machine)
            LAN.create(machine.name, IMAGES[machine], host=host, gateway=False, repository=False)
            machine.require_sudo_password()
            machine.power_on()
        for machine in machines:
            machine.wait_until("systemctl is-system-running --wait | grep -E 'running|degraded'")
            self.initial_state[machine] = machine.state()

    def differences(self, machine):
        """Return the items that were added or removed since the machine was flashed."""
        now = machine.state()
        return [
            f"{'+' if item in now[kind] else '-'} {kind}: {item}"
            for kind, before in self.initial_state[machine].items()
            if kind != "users"  # Debian keeps the system users of purged packages.
            for item in sorted(before ^ now[kind])
            if not IGNORED_LEFTOVERS.match(item)
        ]


@pytest.fixture(scope="module")
def baseline():
    with LAN:
        baseline = Baseline()
        baseline.flash(*MACHINES)
        yield baseline


@pytest.fixture(scope="module")
def laptop(baseline, tmp_path_factory):
    control_node = Laptop(LAN, tmp_path_factory.mktemp("laptop"))
    control_node.signed(bundle_of(previous_package(), control_node.home / "bundle"))
    (control_node.home / ".kube").mkdir()
    (control_node.home / ".kube/config").write_text(yaml.safe_dump(EXISTING_KUBECONFIG))
    web = demo.deployment()
    web["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 1
    (control_node.home / "demo.yaml").write_text(yaml.safe_dump_all([web, demo.service()]))
    control_node.set_up(
        [SERVER],
        [PI1, PI2],
        airgap_dir=str(control_node.home / "bundle"),
        edgekube_keyring=str(control_node.home / "key.gpg"),
        extra_manifests=["demo.yaml"],
        extra_server_args="--disable traefik --write-kubeconfig-mode 644",
        extra_agent_args="--node-label room=attic",
    )
    return control_node


def container_ids(laptop):
    return laptop.kubectl("get", "pods", "-o", "jsonpath={..containerStatuses[*].containerID}")


def test_ansible_playbook_stops_before_any_change_if_an_offline_bundle_file_is_missing(laptop):
    (file,) = laptop.home.glob("bundle/debs/bookworm-*/crun_*")
    moved = file.rename(laptop.home / "away")
    run = laptop.play("site", fails=True)
    moved.rename(file)
    assert file.name in run.output
    assert run.changed == {}


def test_ansible_check_mode_shows_diff_for_fresh_hosts_and_changes_nothing(laptop, baseline):
    run = laptop.play("site", "--check", "--diff")
    for line in ("+role: both", f"+server: https://{SERVER.address}:6443", "+Type=notify", "+edgekube "):
        assert line in run.output
    for machine in MACHINES:
        assert baseline.differences(machine) == []
        assert not list(machine.path("/var/tmp").glob("edgekube*"))


def test_main_ansible_playbook_creates_three_ready_nodes_without_logging_secrets(laptop):
    run = laptop.play("site", "-vvv", "--diff")
    assert laptop.nodes() == ALL_READY
    assert laptop.kubectl("get", "nodes", "-l", "room=attic", "-o", "name").split() == [
        "node/pi1",
        "node/pi2",
    ]
    admin = yaml.safe_load(SERVER.path("/var/lib/edgekube/server/admin.kubeconfig").read_text())
    stored = laptop.kubectl("get", "secrets", "-n", "kube-system", "-o", "jsonpath={..token-secret}")
    secrets = [base64.b64decode(each).decode() for each in stored.split()]
    assert len(secrets) >= 2
    for machine in (PI1, PI2):
        assert re.fullmatch(r"edge1::\w{64}\n", machine.path("/etc/edgekube/token").read_text())
    secrets.append(PASSWORD)
    logs = (
        run.output
        + laptop.log.read_text()
        + "".join(machine.run("journalctl -o export") for machine in MACHINES)
    )
    assert [each for each in (*secrets, admin["users"][0]["user"]["client-key-data"]) if each in logs] == []
    laptop.kubectl("wait", "--for=create", "service/demo", "--timeout=120s")
    laptop.kubectl("rollout", "status", "deployment/demo", "--timeout=120s")


def test_second_playbook_run_changes_nothing_and_keeps_other_kubeconfig_contexts(laptop):
    assert laptop.play("site").changed == {}
    merged = yaml.safe_load((laptop.home / ".kube/config").read_text())
    assert merged["current-context"] == "work"
    for section in ("clusters", "contexts", "users"):
        assert merged[section][:-1] == EXISTING_KUBECONFIG[section]
    assert yaml.safe_load((laptop.home / ".kube/config.bak").read_text()) == EXISTING_KUBECONFIG


def test_site_playbook_and_check_mode_do_not_install_a_new_version(laptop):
    assert laptop.play("upgrade").changed == {}
    old = version_of(SERVER)
    (laptop.home / "bundle").rename(laptop.home / "previous")
    laptop.signed(bundle_of(current_package(), laptop.home / "bundle"))
    assert laptop.play("site").changed == {}
    assert laptop.play("upgrade", "--check").changed == {SERVER.address: 1}
    assert {version_of(machine) for machine in MACHINES} == {old}
    assert "host-changes" not in laptop.kubectl("get", "daemonsets", "--all-namespaces")


def test_upgrade_playbook_causes_no_failed_requests_or_container_restarts(laptop):
    package = current_package()
    laptop.shorten_waves()
    overrides = json.dumps({"spec": {"nodeName": PI1.name, "terminationGracePeriodSeconds": 1}})
    laptop.kubectl(
        "run",
        "client",
        f"--image={IMAGE}",
        f"--overrides={overrides}",
        "--command",
        "--",
        "sh",
        "-c",
        CLIENT_SCRIPT,
    )
    laptop.kubectl("wait", "--for=condition=Ready", "pod/client", "--timeout=120s")
    before = container_ids(laptop)
    old = version_of(SERVER)
    services = {(machine, "agent") for machine in MACHINES} | {(SERVER, "server")}
    started = {invocation(*each) for each in services}
    laptop.play("upgrade", edgekube_timeout=60)
    new = package.name.split("_")[1]
    assert {version_of(machine) for machine in MACHINES} == {new} != {old}
    assert not started & {invocation(*each) for each in services}
    responses = laptop.kubectl("logs", "client").splitlines()
    assert [line for line in responses if not line.startswith("Hello")] == []
    assert len(set(responses)) == 2
    assert container_ids(laptop) == before
    laptop.kubectl("delete", "pod", "client", "--wait=false")
    print(f"{old} to {new}: {len(responses)} requests, 0 failed")


def test_playbooks_neither_repeat_nor_reverse_the_changes_of_the_cluster(laptop):
    assert laptop.play("upgrade").changed == {}
    previous = laptop.home / "previous"
    assert "downgraded" in laptop.play("upgrade", airgap_dir=previous, fails=True).output
    SERVER.run("edgekube node config max-pods=33 --node pi1 --timeout 30s")
    SERVER.run("edgekube rollout status daemonset/kube-system/host-changes")
    assert laptop.play("site", f"--limit={PI1.address}", airgap_dir=previous).changed == {}
    refused = laptop.play("site", extra_agent_args="--max-pods 34", fails=True)
    assert "of this host: max-pods" in " ".join(refused.output.split())
    assert refused.changed == {}


def test_changing_an_agent_setting_with_ansible_restarts_the_agent_but_not_the_server(laptop):
    server = invocation(SERVER, "server")
    agent = invocation(SERVER, "agent")
    change = {"server_config_yaml": "kubelet-arg: [max-pods=20]"}
    run = laptop.play("site", "--limit=server", "--check", "--diff", **change)
    assert re.findall(r"^[-+]\w.*", run.output, re.MULTILINE) == ['+max-pods: "20"']
    assert invocation(SERVER, "agent") == agent
    assert laptop.play("site", "--limit=server", **change).changed == {SERVER.address: 1}
    assert invocation(SERVER, "server") == server
    laptop.kubectl("wait", "node/pi0", "--for=jsonpath={.status.capacity.pods}=20")


def test_ansible_inventory_plugin_lists_and_groups_cluster_nodes(laptop):
    keyed = [{"key": "edgekube_labels.room", "prefix": "room"}]
    source = {"plugin": "edgekube.fleet.cluster", "context": "shed", "keyed_groups": keyed}
    (laptop.home / "edgekube.yml").write_text(yaml.safe_dump(source))
    found = json.loads(laptop.run("ansible-inventory", "-i", "edgekube.yml", "--list"))
    assert found["server"]["hosts"] == ["pi0"]
    assert found["agent"]["hosts"] == found["room_attic"]["hosts"] == ["pi1", "pi2"]
    assert "pong" in laptop.run("ansible", "-i", "edgekube.yml", "pi2", "-m", "ping")


def test_ansible_playbooks_remove_a_node_cleanly_and_add_it_again(laptop, baseline):
    laptop.play("remove_node", node=PI2.address)
    assert laptop.nodes().keys() == {"pi0", "pi1"}
    assert baseline.differences(PI2) == []
    assert laptop.play("add_node").changed.keys() == {PI2.address}
    assert laptop.nodes() == ALL_READY


def test_reboot_playbook_reboots_every_node_and_preserves_existing_cordon(laptop):
    laptop.kubectl("cordon", "pi2")
    boots = {machine.run(f"cat {BOOT_ID}") for machine in MACHINES}
    laptop.play("reboot", edgekube_drain=True)
    assert not boots & {machine.run(f"cat {BOOT_ID}") for machine in MACHINES}
    assert laptop.nodes() == ALL_READY | {"pi2": "Ready,SchedulingDisabled"}
    laptop.kubectl("uncordon", "pi2")


def test_restore_playbook_recovers_objects_and_volume_data_on_reflashed_machines(laptop, baseline):
    laptop.kubectl("label", "node", "pi2", "disk=ssd", "--overwrite")
    laptop.kubectl("create", "secret", "generic", "door", "--from-literal=code=sesame")
    laptop.kubectl("apply", "-f", "-", stdin=STATEFUL_SET)
    laptop.kubectl("rollout", "status", "statefulset/keeper", "--timeout=120s")
    laptop.kubectl("exec", "keeper-0", "--", "sh", "-c", "echo precious > /data/file")
    claim = laptop.kubectl("get", "pvc", "-o", "name").strip()
    SERVER.run("edgekube backup export /root/snapshot")
    SERVER.run(f"edgekube volume export {claim} /root/volume.tar")
    snapshot, archive = (SERVER.path(f"/root/{name}").read_bytes() for name in ("snapshot", "volume.tar"))
    assert b"PRIVATE KEY" not in snapshot
    (laptop.home / "snapshot").write_bytes(snapshot)
    (laptop.home / "key").write_text(SERVER.run("edgekube backup key"))
    kubeconfig = (laptop.home / ".kube/config").read_text()
    untouched = invocation(PI1, "agent")

    baseline.flash(SERVER, PI2)
    refused = laptop.play("site", fails=True)
    assert "edgekube.fleet.restore" in refused.output
    assert refused.changed == {}
    files = [str(laptop.home / name) for name in ("snapshot", "key")]
    restored = laptop.play("restore", restore_files=files, restore_arguments=["snapshot", "--key-file=key"])
    assert PI1.address not in restored.changed
    (laptop.home / ".kube/config").write_text(kubeconfig)
    assert laptop.nodes() == ALL_READY
    assert invocation(PI1, "agent") == untouched
    assert laptop.kubectl("get", "secret", "door", "-o", "jsonpath={.data.code}") == "c2VzYW1l"
    SERVER.path("/root/volume.tar").write_bytes(archive)
    SERVER.run(f"edgekube volume import {claim} /root/volume.tar --yes && rm /root/volume.tar")
    read = ["kubectl", "--context=shed", "exec", "keeper-0", "--", "cat", "/data/file"]
    assert eventually(lambda: LAN.attempt(read, **laptop.options).stdout, "the pod runs", 180) == "precious\n"


def test_ansible_reset_playbook_returns_machines_to_their_state_before_installation(laptop, baseline):
    laptop.play("reset")
    assert {machine.name: baseline.differences(machine) for machine in MACHINES} == {
        name: [] for name in ALL_READY
    }
    assert laptop.play("reset").changed == {}
