"""Tests changes on trial on booted machines: a server without an agent, and a node with NetworkManager."""

import json

import pytest

from edgekube.host.service import upgrade_status
from edgekube.lab import demo
from tests.support.machines.bundles import changed_package, current_package
from tests.support.machines.images import RUNTIME, Image, run
from tests.support.machines.laptop import version_of
from tests.support.machines.nspawn import BOOT_ID, LAPTOP, NETWORK, Lan, Machine
from tests.support.pods import pod_manifest
from tests.support.upgrade_root import BOOT_CHECK_LINK, SCRIPT
from tests.system.fleet_updates.host_inputs import NEEDS_FILE_IN_RUN, NO_CONTAINERS, profile, publish

pytestmark = pytest.mark.timeout(1200)

LAN = Lan("trials")
SERVER = Machine(LAN, "hq")
NODE = Machine(LAN, "shop")
SECONDS = 15
PROFILE = "/etc/NetworkManager/system-connections/lan.nmconnection"
POD_PROCESS = "pgrep -f '^sleep 99999'"


@pytest.fixture(scope="module")
def cluster():
    with LAN:
        LAN.create(SERVER.name, Image("trixie", RUNTIME), host=10)
        LAN.create(NODE.name, Image("trixie", (*RUNTIME, "curl", "network-manager")), host=11, dhcp=True)
        NODE.path(PROFILE).write_text(profile(f"{NODE.address}/24,{LAPTOP}"))
        NODE.path(PROFILE).chmod(0o600)
        for machine in (SERVER, NODE):
            run("chroot", machine.path("/"), "systemctl", "disable", "docker-registry", "mosquitto")
            machine.put(current_package(), "/srv/edgekube.deb")
            machine.start()
            machine.run("dpkg --install /srv/edgekube.deb")
        SERVER.run("edgekube install server --disable traefik --wait 3m")
        join = f"edgekube install agent --server https://{SERVER.address}:6443 --token-file token --wait 3m"
        NODE.run(f"cat > token && {join}", stdin=SERVER.run("edgekube token add"))
        demo.place_image(NODE.path("/var/lib/edgekube/agent/images"))
        pod = pod_manifest(
            "till",
            {"terminationGracePeriodSeconds": 0},
            container={"image": demo.IMAGE, "command": ["sleep", "99999"]},
        )
        SERVER.run("edgekube apply -f -", stdin=json.dumps(pod))
        wait_until_node_works()
        yield


@pytest.fixture(autouse=True)
def _node_works_afterward(cluster):
    yield
    print(NODE.run("journalctl -t edgekube-upgrade -n 40"))
    wait_until_node_works()


def wait_until_node_works():
    NODE.wait_until(f"edgekube status --gate --online && {POD_PROCESS}", seconds=90)


def result():
    NODE.wait_until(f"test ! -L {upgrade_status.ROLLBACK_LINK}")
    return upgrade_status.load(NODE.path(str(upgrade_status.FILE)))


def assert_result(state, reason=""):
    status = result()
    assert status.state == state, status.reason
    assert reason in status.reason


def wait_for_state(state):
    NODE.wait_until(f"grep -x state={state} {upgrade_status.FILE}")


def cut_power():
    NODE.power_off()
    NODE.start()


def upgrade_to(package):
    NODE.put(package, "/srv/new.deb")
    NODE.attempt(f"edgekube upgrade /srv/new.deb --timeout {SECONDS}s")


def start_updates():
    NODE.run(f"sh /{SCRIPT} start-updates {SECONDS}")


def test_settings_of_a_server_without_an_agent_pass_the_gate():
    SERVER.run(f"edgekube config set tls-san=hq.example.com --wait {SECONDS}s")
    assert "settings has succeeded" in SERVER.run("edgekube upgrade --status")


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (f"config set server=https://{NETWORK}.99:6443", "no server of this cluster responds"),
        (f"install --node-ip {NETWORK}.99", "does not have the address"),
    ],
    ids=["server", "node-ip"],
)
def test_settings_with_a_wrong_address_are_rolled_back(command, reason):
    observe = f"cat /etc/edgekube/config.yaml; {POD_PROCESS}"
    before = NODE.run(observe)
    assert NODE.attempt(f"edgekube {command}").returncode == 1
    assert_result("rolled-back", reason)
    assert NODE.run(observe) == before


def test_harmful_settings_are_refused_or_rolled_back():
    observe = f"cat /etc/edgekube/config.yaml; {POD_PROCESS}"
    before = NODE.run(observe)
    for setting in ("eviction-hard=nodefs.available<500Ti", "max-pods=3"):
        assert "Nothing was changed" in NODE.attempt(f"edgekube config set '{setting}' 2>&1").stdout
    assert "Use at least 32" in NODE.attempt("edgekube config set pod-max-pids=2 2>&1").stdout
    # This setting is valid, so only the gate can detect that no pod can create its log folder.
    NODE.run("touch /srv/file")
    NODE.run("(cat /etc/edgekube/config.yaml; echo 'pod-logs-dir: /srv/file') > /srv/config.yaml")
    NODE.run(f"sh /{SCRIPT} start-settings /srv/config.yaml {2 * SECONDS}")
    assert_result("rolled-back", "cannot run a new pod")
    assert NODE.run(observe) == before
    assert "edgekube-gate" not in SERVER.run("edgekube get pods,events,nodes -A -o json")


def test_settings_survive_the_end_of_the_session_and_boots_during_an_outage():
    NODE.run(
        f"timeout 90 edgekube config set max-pods=21 --wait {SECONDS}s &"
        f"timeout 90 sh -c 'until test -L {upgrade_status.ROLLBACK_LINK}; do sleep 0.2; done';"
        "sleep 1; kill -HUP $!"
    )
    assert_result("succeeded")
    SERVER.power_off()
    try:
        cut_power()
        NODE.wait_until(f"systemctl is-active {upgrade_status.BOOT_CHECK}")
        cut_power()
        NODE.set_carrier(enabled=False)
        NODE.wait_until(f"{POD_PROCESS} && ! systemctl is-active {upgrade_status.BOOT_CHECK}")
        assert_result("succeeded")
        assert NODE.run("edgekube config get max-pods") == "21\n"
        NODE.run(f"test ! -L {BOOT_CHECK_LINK}")
        assert "is offline" in NODE.run(f"edgekube config set max-pods=22 --wait {2 * SECONDS}s 2>&1")
    finally:
        SERVER.start()
        NODE.set_carrier(enabled=True)


def test_settings_of_a_broken_node_are_applied_without_a_trial():
    NODE.run("systemctl stop edgekube-agent")
    assert "without a trial" in NODE.run("edgekube config set max-pods=23 2>&1")
    assert NODE.run("edgekube config get max-pods") == "23\n"


def test_package_that_cannot_create_containers_is_rolled_back(tmp_path):
    before = (version_of(NODE), NODE.run(POD_PROCESS))
    upgrade_to(
        changed_package(tmp_path, "91", additions={"host/runtime/podman/containers.py": NO_CONTAINERS})
    )
    assert_result("rolled-back", "cannot run a new pod")
    assert (version_of(NODE), NODE.run(POD_PROCESS)) == before


@pytest.mark.parametrize("event", ["restart", "boot"])
def test_package_that_fails_only_after_its_trial_is_rolled_back_then(tmp_path, event):
    version = version_of(NODE)
    NODE.run("touch /run/warm")
    upgrade_to(changed_package(tmp_path, "92", additions={"agent/app/main.py": NEEDS_FILE_IN_RUN}))
    assert_result("succeeded")
    if event == "boot":
        cut_power()
    else:
        NODE.run("rm /run/warm && systemctl kill --kill-whom=main --signal=KILL edgekube-agent")
    wait_for_state("rolled-back")
    assert_result("rolled-back", f"after a {event}")
    assert version_of(NODE) == version


@pytest.mark.parametrize("name", ["lan", "second"])
def test_wrong_profile_is_rolled_back_and_a_working_one_is_saved_and_can_be_undone(name):
    observe = "grep -r address /etc/NetworkManager/system-connections; ip -4 address show eth0 | grep inet"
    before = NODE.run(observe)
    file = f"/srv/{name}.nmconnection"
    NODE.path(file).write_text(profile("10.61.0.11/24"))
    assert NODE.attempt(f"edgekube config network {file} --timeout {SECONDS}s").returncode == 1
    assert_result("rolled-back", "ServerUnreachable")
    assert NODE.run(observe) == before

    NODE.path(file).write_text(profile(f"{NETWORK}.12/24,{LAPTOP}"))
    NODE.run(f"EDGEKUBE_CHANGE_ID=move edgekube config network {file} --timeout {2 * SECONDS}s")
    assert NODE.run(observe).count(f"{NETWORK}.12/24") == 2
    cut_power()
    wait_until_node_works()
    assert NODE.run(observe).count(f"{NETWORK}.12/24") == 2
    NODE.run(f"sh /{SCRIPT} start-undo move {2 * SECONDS}")
    assert_result("succeeded")
    assert NODE.run(observe) == before


def test_profile_that_a_boot_would_not_choose_is_rolled_back():
    text = profile(f"{NETWORK}.12/24,{LAPTOP}").replace("[ipv4]", "autoconnect-priority=-1\n[ipv4]")
    NODE.path("/srv/spare.nmconnection").write_text(text)
    NODE.run(f"sh /{SCRIPT} start-network /srv/spare.nmconnection {SECONDS}")
    assert_result("rolled-back", "autoconnect-priority")


def test_wrong_profile_does_not_survive_a_power_cut():
    saved = NODE.path(PROFILE).read_text()
    NODE.path("/srv/lan.nmconnection").write_text(profile("10.61.0.11/24"))
    NODE.run(f"sh /{SCRIPT} start-network /srv/lan.nmconnection 300")
    wait_for_state("checking")
    assert NODE.path(PROFILE).read_text() == saved
    cut_power()
    assert_result("rolled-back", "lost power")


def test_apt_without_a_working_security_mirror_is_a_failure():
    start_updates()
    assert_result("failed", "no source of security updates")
    source = NODE.path("/etc/apt/sources.list.d/down.list")
    source.write_text("deb http://127.0.0.1:1/debian-security trixie-security main\n")
    start_updates()
    assert_result("failed", "Failed to fetch")
    source.unlink()
    assert "SecurityUpdatesFailed" in NODE.attempt("edgekube status --local").stdout


def test_apt_installs_only_security_updates_and_reboots():
    version = version_of(NODE)
    for name, label in (("patched", "Debian-Security"), ("feature", "Debian")):
        NODE.run(f"dpkg --install {publish(NODE, name, '1', label=label)}")
        publish(NODE, name, "2", label=label, postinst="/etc/kernel/postinst.d/unattended-upgrades")
    publish(NODE, "edgekube", "99", label="Debian-Security")
    boot = NODE.run(f"cat {BOOT_ID}")
    start_updates()
    assert_result("succeeded")
    NODE.run("test -e /run/reboot-required")
    NODE.attempt(f"sh /{SCRIPT} start-reboot {SECONDS}")
    assert_result("succeeded")
    assert NODE.run(f"cat {BOOT_ID}") != boot
    assert NODE.run("dpkg-query -W feature patched").split() == ["feature", "1", "patched", "2"]
    assert version_of(NODE) == version
    assert '"1"' not in NODE.run("apt-config dump APT::Periodic")
    assert NODE.attempt("systemctl is-active unattended-upgrades").stdout == "inactive\n"


def test_apt_leaves_only_the_updates_that_the_node_reports_as_manual():
    archives = {
        "held": "Debian-Security",
        "superseded": "Debian-Security",
        "ported++": "Raspbian",
        "rebuilt": "Raspberry-Pi-Foundation",
        "linux-image-rpi-v8": "Raspberry-Pi-Foundation",
        "ordinary": "Debian",
    }
    for name, label in archives.items():
        NODE.run(f"dpkg --install {publish(NODE, name, '1', label=label)}")
        publish(NODE, name, "2", label=label)
    publish(NODE, "superseded", "3", label="Debian", depends="library, libc6")
    publish(NODE, "library", "1", label="Debian")
    publish(NODE, "edgekube", "99", label="Debian-Security")
    NODE.run("apt-mark hold held")
    # The second run has nothing to install.
    for _ in range(2):
        start_updates()
        assert_result("succeeded")
        versions = [NODE.run(f"dpkg-query -W {name}").split()[1] for name in archives]
        assert versions == ["1", "3", "2", "2", "1", "1"]
    SERVER.wait_until("edgekube node list | grep -F ' 3 (3 manual)'")


def test_apt_is_repaired_after_a_power_cut():
    NODE.run(f"dpkg --install {publish(NODE, 'slow', '1', label='Debian-Security')}; touch /run/warm")
    publish(
        NODE, "slow", "2", label="Debian-Security", postinst="sync -f /; test ! -e /run/warm || sleep 777"
    )
    start_updates()
    NODE.wait_until("pgrep -f '^sleep 777'")
    cut_power()
    assert_result("failed", "lost power")
    assert NODE.run("dpkg --audit") == ""
    start_updates()
    assert_result("succeeded")
