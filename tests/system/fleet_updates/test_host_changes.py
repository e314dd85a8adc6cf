"""Tests changes that the cluster makes to booted machines: a server, and three nodes behind NAT routers.

The tests run in order. The last node is offline until the test in which it catches up. The router of the
second node allows only connections to tinyproxy, which runs on the laptop with HAProxy and a Debian mirror.
"""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from edgekube.install import signatures
from edgekube.lab import demo
from tests.support.machines.bundles import changed_package, checksum, current_package
from tests.support.machines.images import RUNTIME, Image, run
from tests.support.machines.laptop import Laptop, invocation, version_of
from tests.support.machines.nspawn import BOOT_ID, LAPTOP, SITE_ADDRESS, SITE_ROUTER, Lan, Machine
from tests.support.site_proxies import PASSWORD, only_the_proxy, proxy_commands
from tests.support.waiting import eventually
from tests.system.fleet_updates.host_inputs import NEEDS_FILE_IN_RUN, NO_CONTAINERS, profile, publish
from tools.release.repository import local_key

pytestmark = pytest.mark.timeout(1800)

LAN = Lan("changes")
SERVER = Machine(LAN, "hq")
CANARY = Machine(LAN, "shop1")
SECOND = Machine(LAN, "shop2")
LATE = Machine(LAN, "shop3")
ONLINE = (SERVER, CANARY, SECOND)
CARRIER = "daemonset/kube-system/host-changes"
SECURITY = "Debian-Security"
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
        self.edgekube("node", *words, "--timeout=30s")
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
    command = "edgekube install agent --token-file token --wait 3m"
    if machine == SECOND:
        run("ip", "netns", "exec", machine.router, "nft", "-f", "-", stdin=only_the_proxy(LAPTOP))
        command = f"HTTPS_PROXY=http://shop:{PASSWORD}@{LAPTOP}:3128 {command} --server wss://{LAPTOP}"
    else:
        command += f" --server https://{SERVER.address}:6443"
    machine.run(f"cat > token && {command} && sync -f /", stdin=SERVER.run("edgekube token add"))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    package = current_package()
    with (
        LAN,
        local_key(tmp_path_factory.mktemp("key")) as key,
        ThreadPoolExecutor() as pool,
        ExitStack() as stack,
    ):
        run("gpg", "--output", home / "key", "--export", key)
        for site, machine in enumerate((*ONLINE, LATE)):
            packages = (*RUNTIME, "curl", "network-manager") if machine == CANARY else RUNTIME
            LAN.create(machine.name, Image("trixie", packages), host=10 + site, site=site)
            run("chroot", machine.path("/"), "systemctl", "disable", "docker-registry", "mosquitto")
            machine.put(package, "/srv/edgekube.deb")
            machine.put(home / "key", "/var/lib/edgekube-upgrade/keyring.gpg")
        list(pool.map(install, LAN.machines))
        relay = f"--websocket-port 6480 --websocket-proxies {LAPTOP}"
        SERVER.run(f"edgekube install both --disable traefik --audit-log-path {AUDIT_LOG} {relay} --wait 3m")
        mirror = (sys.executable, "-m", "http.server", "--directory", SECOND.path("/srv"), 80)
        for command in (*proxy_commands(home, [SERVER.address]), mirror):
            process = stack.enter_context(subprocess.Popen(LAN.command(command), stdout=subprocess.DEVNULL))
            stack.callback(process.kill)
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


def is_patched(machine):
    return machine.attempt("dpkg-query -W patched").stdout.split() == ["patched", "2"]


def waves_of(status):
    return [wave["name"] for wave in status["waves"]]


def test_setting_reaches_the_server_last_and_is_audited(fleet):
    fleet.change("config", "max-pods=41")
    assert waves_of(fleet.finish("Complete")) == ["canary", "rest", "server/hq"]
    assert all("max-pods: 41" in settings_of(machine) for machine in ONLINE)
    assert "NodeLost" not in fleet.reasons
    assert "Change max-pods, by " in fleet.output("rollout", "history", CARRIER)
    assert "max-pods" in SERVER.run("journalctl --unit edgekube-server --grep 'host changes: user'")
    assert SERVER.run(f"grep 'daemonsets/host-changes\"' {AUDIT_LOG} | grep '\"patch\"'")


def test_upgrade_reaches_the_server_first_and_restarts_no_app(fleet, tmp_path):
    process = CANARY.wait_until("pgrep -f '^sleep 99999'")
    fleet.change("upgrade", fleet.signed(changed_package(tmp_path, "100", additions={})))
    assert waves_of(fleet.finish("Complete")) == ["server/hq", "canary", "rest"]
    assert [version_of(machine) for machine in ONLINE] == ["100"] * 3
    assert SERVER.path("/var/lib/edgekube/server/before-upgrade.snapshot").exists()
    assert CANARY.run("pgrep -f '^sleep 99999'") == process


def test_security_update_waits_for_the_window_and_its_reboot_loses_no_node(fleet):
    for machine in LAN.machines:
        run(
            "chroot", machine.path("/"), "dpkg", "--install", publish(machine, "patched", "1", label=SECURITY)
        )
        publish(machine, "patched", "2", label=SECURITY, postinst="touch /run/reboot-required")
    SECOND.run(f"sed -i 's|copy:/srv|http://{LAPTOP}|' /etc/apt/sources.list.d/{SECURITY}.list")
    assert f"Could not connect to {LAPTOP}:80" in SECOND.attempt("apt-get -oAcquire::Retries=0 update").stderr
    boots = {machine.run(f"cat {BOOT_ID}") for machine in ONLINE}
    hour = (time.gmtime().tm_hour + 12) % 24
    fleet.set_policy(maintenanceWindow={"hours": f"{hour:02}:00-{hour:02}:30"})
    fleet.change("upgrade", "--security")
    fleet.wait_for_node(CANARY, reason="OutsideWindow")
    assert not is_patched(CANARY)

    # The window closes during the installation, because the package moves the canary to another time zone.
    postinst = "touch /run/reboot-required; rm -f /etc/localtime; cp /srv/zone /etc/localtime"
    CANARY.put(Path("/usr/share/zoneinfo/Etc/GMT-12"), "/srv/zone")
    publish(CANARY, "patched", "2", label=SECURITY, postinst=postinst)
    fleet.set_policy(maintenanceWindow={"hours": f"{(hour + 11) % 24:02}:00-{(hour + 14) % 24:02}:00"})
    fleet.wait_for_node(CANARY, reason="Trial")
    fleet.wait_for_node(CANARY, reason="OutsideWindow")
    assert is_patched(CANARY) and not is_patched(SECOND)
    assert CANARY.run(f"cat {BOOT_ID}") in boots
    eventually(
        lambda: "required" in fleet.output("node", "list", CANARY.name),
        "the reboot is shown",
        120,
        interval=3,
    )
    print(report := fleet.output("status"))
    assert "host-changes" not in report
    assert not any(each in report for each in ("RolloutBlocked", "RolledBack", "UpdatesFailed", "CrashLoop"))
    fleet.set_policy()
    fleet.finish("Complete")
    assert all(map(is_patched, ONLINE))
    assert boots.isdisjoint(machine.run(f"cat {BOOT_ID}") for machine in ONLINE)
    assert "NodeLost" not in fleet.reasons


def test_offline_node_catches_up_with_all_changes(fleet):
    assert "max-pods" not in settings_of(LATE)
    LATE.start()
    boot = LATE.run(f"cat {BOOT_ID}")
    assert not is_patched(LATE)
    fleet.wait_for_node(LATE, state="Updated")
    assert version_of(LATE) == "100"
    assert "max-pods: 41" in settings_of(LATE)
    assert is_patched(LATE)
    assert LATE.run(f"cat {BOOT_ID}") != boot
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
    assert "Node shop1 failed: The machine did not become healthy" in fleet.finish("RolledBack")["message"]
    assert (settings_of(CANARY), invocation(SECOND, "agent")) == before

    fleet.edgekube("rollout", "resume", CARRIER)
    eventually(lambda: "10.60.0.99" in settings_of(CANARY), "the canary tries again", 180, interval=0.05)
    CANARY.power_off()
    CANARY.start()
    # The canary goes back at its boot, and then tries once more.
    assert "did not become healthy" in fleet.finish("RolledBack")["message"]
    assert "lost power" in CANARY.run("journalctl --boot --identifier edgekube-upgrade")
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


def test_network_profile_is_kept_only_if_it_works(fleet, tmp_path):
    file = tmp_path / "lan.nmconnection"
    other = invocation(SECOND, "agent")
    for address, phase in ((f"{SITE_ADDRESS}/24,{SITE_ROUTER}", "Complete"), ("10.61.0.11/24", "RolledBack")):
        file.write_text(profile(address))
        fleet.change("config", "--network-profile", file, "--node", CANARY.name)
        status = fleet.finish(phase)
        assert SITE_ADDRESS in CANARY.run(f"cat /etc/NetworkManager/system-connections/{file.name}")
    assert "did not become healthy" in status["message"]
    assert invocation(SECOND, "agent") == other


@pytest.mark.parametrize(
    ("additions", "reason"),
    [
        ({"host/runtime/podman/containers.py": NO_CONTAINERS}, "cannot run a new pod"),
        ({"host/network/netlink/rtnetlink.py": "\nRtnetlink.add_veth = None\n"}, "cannot run a new pod"),
        ({"install/host_changes/plan.py": "\nplan = None\n"}, "could not undo the change"),
    ],
    ids=["creates no containers", "connects no pods", "makes no further change"],
)
@pytest.mark.expected_logs("'NoneType' object is not callable")
def test_faulty_package_stays_on_the_first_machine(fleet, tmp_path, additions, reason):
    before = (version_of(SERVER), invocation(CANARY, "agent"))
    fleet.change("upgrade", fleet.signed(changed_package(tmp_path, "101", additions=additions)))
    assert reason in fleet.finish("RolledBack")["message"]
    assert (version_of(SERVER), invocation(CANARY, "agent")) == before


def test_package_that_fails_when_the_canary_boots_is_also_undone_on_the_server(fleet, tmp_path):
    version = version_of(SERVER)
    for machine in ONLINE:
        machine.run("touch /run/warm")
    additions = {"agent/app/main.py": NEEDS_FILE_IN_RUN}
    fleet.change("upgrade", fleet.signed(changed_package(tmp_path, "102", additions=additions)))
    fleet.wait_for_node(CANARY, state="Switching")
    fleet.set_policy(soakSeconds=900)
    fleet.wait_for_node(CANARY, reason="Soaking")
    CANARY.power_off()
    CANARY.start()
    assert "Node shop1 failed" in fleet.finish("RolledBack")["message"]
    assert "after a boot" in fleet.output("rollout", "status", CARRIER)
    fleet.wait_for_node(SERVER, state="Pending")
    assert [version_of(machine) for machine in ONLINE] == [version] * 3
