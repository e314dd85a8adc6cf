"""Tests changes that the cluster makes to booted machines: a server, and three nodes behind NAT routers.

The tests run in order. The last node is offline until the test in which it catches up.
"""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from edgekube.host.service import upgrade_status
from edgekube.install import signatures
from edgekube.lab import demo
from tests.support.machines.bundles import changed_package, checksum, current_package
from tests.support.machines.images import RUNTIME, Image, run
from tests.support.machines.laptop import Laptop, invocation, version_of
from tests.support.machines.nspawn import Lan, Machine
from tests.support.waiting import eventually
from tools.release.repository import local_key

pytestmark = pytest.mark.timeout(1800)

LAN = Lan("changes")
SERVER = Machine(LAN, "hq")
CANARY = Machine(LAN, "shop1")
SECOND = Machine(LAN, "shop2")
LATE = Machine(LAN, "shop3")
ONLINE = (SERVER, CANARY, SECOND)
CARRIER = "daemonset/kube-system/host-changes"
AUDIT_LOG = "/var/lib/edgekube/server/logs/audit.log"


class Fleet:
    """Runs the operator's commands on the laptop."""

    def __init__(self, laptop, key):
        self.laptop = laptop
        self.key = key
        self.reasons = set()
        """The reasons that the rollout has had since the last change began."""

    def edgekube(self, *words):
        return self.laptop.run("edgekube", *words)

    def output(self, *words):
        result = LAN.attempt(["edgekube", *words], **self.laptop.options)
        return " ".join((result.stdout + result.stderr).split())

    def set_policy(self, **spec):
        defaults = {"soakSeconds": 3, "minReadySeconds": 3, "readyTimeoutSeconds": 900}
        policy = {
            "apiVersion": "edgekube.io/v1",
            "kind": "RolloutPolicy",
            "metadata": {"name": "host-changes", "namespace": "kube-system"},
            "spec": {"waves": [{"name": "canary", "nodes": 1}], **defaults, **spec},
        }
        self.laptop.run("kubectl", "apply", "-f", "-", stdin=json.dumps(policy))

    def signed(self, package):
        sums = package.with_name("SHA256SUMS")
        sums.write_text(f"{checksum(package)}  {package.name}\n")
        signatures.sign(sums, self.key)
        return package

    def change(self, *words):
        self.edgekube("node", *words, "--timeout=45s")
        self.reasons.clear()
        self.wait(lambda status: status["phase"] == "Progressing")

    def wait(self, condition):
        """Wait until the rollout's status meets a condition, and return it. Print each of its states."""
        path = "/apis/edgekube.io/v1/namespaces/kube-system/stagedrollouts/daemonset-host-changes"
        shown = set()

        def check():
            result = LAN.attempt(["kubectl", "get", "--raw", path], **self.laptop.options)
            if result.returncode:
                return None
            status = json.loads(result.stdout)["status"]
            self.reasons.add(status.get("reason"))
            nodes = [f"{each['state']}/{each.get('reason', '')}" for each in status["nodes"]]
            if (line := f"{status['phase']} {nodes} {status.get('message')}") not in shown:
                shown.add(line)
                print(line, flush=True)
            return status if condition(status) else None

        return eventually(check, "the rollout has the expected status", 900, interval=2)

    def finish(self, phase):
        status = self.wait(lambda status: status["phase"] in {"Complete", "RolledBack"})
        assert status["phase"] == phase, status["message"]
        return status

    def wait_for_node(self, machine, **fields):
        expected = {"name": machine.name, **fields}.items()
        self.wait(lambda status: any(expected <= each.items() for each in status["nodes"]))


def install(machine):
    machine.start()
    machine.run("dpkg --install /srv/edgekube.deb")


def join(machine):
    command = f"edgekube install agent --server https://{SERVER.address}:6443 --token-file token --wait 3m"
    machine.run(f"cat > token && {command} && sync -f /", stdin=SERVER.run("edgekube token add"))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    package = current_package()
    with LAN, local_key(tmp_path_factory.mktemp("key")) as key, ThreadPoolExecutor() as pool:
        run("gpg", "--output", home / "key", "--export", key)
        for site, machine in enumerate((*ONLINE, LATE)):
            LAN.create(machine.name, Image("trixie", RUNTIME), host=10 + site, site=site)
            machine.put(package, "/srv/edgekube.deb")
            machine.put(home / "key", "/var/lib/edgekube-upgrade/keyring.gpg")
        list(pool.map(install, LAN.machines))
        SERVER.run(f"edgekube install both --disable traefik --audit-log-path {AUDIT_LOG} --wait 3m")
        list(pool.map(join, (CANARY, SECOND, LATE)))
        LATE.run("systemctl stop edgekube-agent; sync -f /")
        LATE.power_off()
        (home / ".kube").mkdir()
        kubeconfig = SERVER.path("/var/lib/edgekube/server/admin.kubeconfig").read_text()
        (home / ".kube/config").write_text(kubeconfig.replace("127.0.0.1", SERVER.address))
        fleet = Fleet(Laptop(LAN, home), key)
        fleet.set_policy()
        demo.place_image(CANARY.path("/var/lib/edgekube/agent/images"))
        placement = json.dumps({"spec": {"nodeName": CANARY.name}})
        app = (f"--image={demo.IMAGE}", f"--overrides={placement}", "--command", "--", "sleep", "99999")
        fleet.laptop.run("kubectl", "run", "till", *app)
        fleet.laptop.run("kubectl", "cordon", SECOND.name)
        fleet.laptop.run("kubectl", "taint", "node", SECOND.name, "closed:NoExecute")
        yield fleet


def settings_of(machine):
    return machine.path("/etc/edgekube/config.yaml").read_text()


def status_of(machine):
    return upgrade_status.load(machine.path(str(upgrade_status.FILE)))


def waves_of(status):
    return [wave["name"] for wave in status["waves"]]


def test_setting_reaches_the_server_last_and_is_audited(fleet):
    fleet.change("config", "max-pods=41")
    assert waves_of(fleet.finish("Complete")) == ["canary", "rest", "server/hq"]
    assert all("max-pods: 41" in settings_of(machine) for machine in ONLINE)
    assert "NodeLost" not in fleet.reasons
    assert "Change max-pods, by " in fleet.output("rollout", "history", CARRIER)
    assert SERVER.run(f"grep 'daemonsets/host-changes\"' {AUDIT_LOG} | grep '\"patch\"'")


def test_upgrade_reaches_the_server_first_and_restarts_no_app(fleet, tmp_path):
    process = CANARY.wait_until("pgrep -f '^sleep 99999'")
    fleet.change("upgrade", fleet.signed(changed_package(tmp_path, "100", additions={})))
    assert waves_of(fleet.finish("Complete")) == ["server/hq", "canary", "rest"]
    assert [version_of(machine) for machine in ONLINE] == ["100"] * 3
    assert SERVER.path("/var/lib/edgekube/server/before-upgrade.snapshot").exists()
    assert CANARY.run("pgrep -f '^sleep 99999'") == process


def test_offline_node_catches_up_with_all_changes(fleet):
    LATE.start()
    fleet.wait_for_node(LATE, state="Updated")
    assert version_of(LATE) == version_of(SERVER)
    assert "max-pods: 41" in settings_of(LATE)
    LATE.power_off()


def test_package_with_a_wrong_signature_is_refused(fleet, tmp_path):
    before = invocation(SERVER, "agent")
    package = tmp_path / f"edgekube_200_{run('dpkg', '--print-architecture').strip()}.deb"
    package.write_text("signed")
    fleet.signed(package)
    package.write_text("forged")
    package.with_name("SHA256SUMS").write_text(f"{checksum(package)}  {package.name}\n")
    fleet.change("upgrade", package)
    assert "no valid signature" in fleet.finish("RolledBack")["message"]
    assert invocation(SERVER, "agent") == before
    eventually(
        lambda: "no valid signature" in fleet.output("status"), "status has the reason", 120, interval=3
    )


def test_wrong_server_address_stays_on_the_canary_also_with_a_power_cut(fleet):
    before = (settings_of(CANARY), invocation(SECOND, "agent"))
    fleet.change("config", "server=https://10.60.0.99:6443")
    assert "Node shop1 failed" in fleet.finish("RolledBack")["message"]
    assert (settings_of(CANARY), invocation(SECOND, "agent")) == before

    fleet.edgekube("rollout", "resume", CARRIER)
    eventually(lambda: "10.60.0.99" in settings_of(CANARY), "the canary tries again", 180)
    CANARY.power_off()
    CANARY.start()
    assert "lost power" in fleet.finish("RolledBack")["message"]
    assert (settings_of(CANARY), invocation(SECOND, "agent")) == before


def test_abort_undoes_a_change_that_has_passed_its_trial(fleet):
    before = settings_of(CANARY)
    fleet.set_policy(soakSeconds=900)
    fleet.change("config", "max-pods=42")
    fleet.wait_for_node(CANARY, reason="Soaking")
    assert "max-pods: 42" in settings_of(CANARY)
    fleet.edgekube("rollout", "abort", CARRIER)
    fleet.wait_for_node(CANARY, state="Pending")
    assert settings_of(CANARY) == before
    fleet.set_policy()
