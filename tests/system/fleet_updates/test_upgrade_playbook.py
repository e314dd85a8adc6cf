"""Tests upgrades of edgekube on two booted machines: a server, and a node behind a NAT router.

The tests run in order. The cluster starts with the baseline's packages, which Ansible installs on the node
through a port forwarding. The later tests remove that forwarding.
"""

import json
import shutil

import pytest
import yaml

from edgekube.host.service import upgrade_status
from edgekube.lab import demo
from tests.support.machines.bundles import broken_package, changed_package, current_package, previous_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.laptop import Laptop, invocation, version_of
from tests.support.machines.nspawn import Lan, Machine
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(3600)

LAN = Lan("upgrade")
SERVER = Machine(LAN, "hq")
NODE = Machine(LAN, "shop")
THROUGH_TUNNEL = ("-i", "edgekube.yml")
CRASH = "def run(_options):\n    raise RuntimeError('injected')\n"
HANG = "def run(_options):\n    import time\n    time.sleep(9999)\n"
# The port is closed, so the agent's own checks take the node for an offline one, which is no fault.
WRONG_BROKER = (
    "from edgekube.agent.app import assembly\n"
    "assembly.joined_brokers = lambda *_: ('mqtts://127.0.0.1:1',)\n"
    "assembly.BrokerList.set_joined = lambda *_: None\n"
)
NO_SSH = "import edgekube.agent.kubelet.ssh\nedgekube.agent.kubelet.ssh._read_host_keys = lambda _: []\n"


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    """Yield the control node of a cluster that runs the baseline and has one pod."""
    with LAN:
        LAN.create(SERVER.name, Image("trixie", RUNTIME), host=10)
        LAN.create(NODE.name, Image("trixie", RUNTIME), host=11, site=1)
        for machine in (SERVER, NODE):
            machine.power_on()
        laptop = Laptop(LAN, tmp_path_factory.mktemp("laptop"))
        laptop.set_up([SERVER], [NODE], extra_server_args="--disable-agent --disable traefik")
        for machine in (SERVER, NODE):
            machine.wait_for_ssh()
        NODE.forward_ssh_port(enabled=True)
        laptop.play(
            "site", airgap_dir=release(laptop, previous_package()), edgekube_keyring=laptop.home / "key.gpg"
        )
        laptop.shorten_waves()
        demo.place_image(NODE.path("/var/lib/edgekube/agent/images"))
        laptop.kubectl("run", "till", f"--image={demo.IMAGE}", "--command", "--", "sleep", "99999")
        laptop.kubectl("wait", "--for=condition=Ready", "pod/till", "--timeout=120s")
        yield laptop


@pytest.fixture
def remote_laptop(laptop):
    """Return the control node, which now reaches the node only through the agent's connection."""
    if not (laptop.home / "edgekube.yml").exists():
        NODE.forward_ssh_port(enabled=False)
        inventory = yaml.safe_load((laptop.home / "inventory.yml").read_text())
        del inventory["k3s_cluster"]["children"]["agent"]
        (laptop.home / "inventory.yml").write_text(yaml.safe_dump(inventory))
        source = {"plugin": "edgekube.fleet.cluster", "context": "shed"}
        (laptop.home / "edgekube.yml").write_text(yaml.safe_dump(source))
    wait_until_node_works(laptop)
    return laptop


def release(laptop, package):
    """Return a signed folder that contains the package."""
    return laptop.signed(shutil.copytree(package.parent, laptop.home / package.stem, dirs_exist_ok=True))


def wait_until_node_works(laptop):
    NODE.wait_until("edgekube status --gate --online")
    laptop.kubectl("wait", "--for=condition=Ready", f"node/{NODE.name}", "pod/till", "--timeout=120s")


def pod_process():
    return NODE.run("pgrep -f '^sleep 99999'")


def version_in(package):
    return package.name.split("_")[1]


def status_of(machine):
    return upgrade_status.load(machine.path(str(upgrade_status.FILE)))


def wait_for_rollback_problem(laptop, *texts):
    def is_reported():
        nodes = json.loads(laptop.kubectl("get", "nodes", "-o", "json"))["items"]
        conditions = [each for node in nodes for each in node["status"]["conditions"]]
        return any(
            each.get("reason") == "UpgradeRolledBack" and all(text in each["message"] for text in texts)
            for each in conditions
        )

    eventually(is_reported, f"a condition of the node contains {texts}", 120, interval=1)


def test_server_that_crashes_returns_to_the_baseline_and_no_node_is_upgraded(laptop, tmp_path):
    agent = invocation(NODE, "agent")
    run = laptop.play("upgrade", airgap_dir=release(laptop, broken_package(tmp_path)), fails=True)
    assert "to 99 was rolled back" in run.output
    assert version_of(SERVER) == version_of(NODE) == version_in(previous_package())
    SERVER.wait_until("edgekube status --gate")
    assert SERVER.run("dpkg --verify edgekube | grep -v /usr/share/ || true") == ""
    assert SERVER.path("/var/lib/edgekube/server/before-upgrade.snapshot").exists()
    assert invocation(NODE, "agent") == agent


def test_playbook_upgrades_from_the_baseline_without_restarting_a_pod(laptop):
    process = pod_process()
    laptop.play("upgrade", airgap_dir=release(laptop, current_package()), edgekube_timeout=60)
    for machine in (SERVER, NODE):
        assert version_of(machine) == version_in(current_package())
        assert status_of(machine).state == "succeeded"
    assert pod_process() == process


def test_node_behind_nat_is_reachable_only_through_the_tunnel(remote_laptop):
    direct = LAN.attempt(["ssh", "-F", LAN.ssh_config, "-oConnectTimeout=2", NODE.address, "true"])
    assert direct.returncode == 255
    command = ("ansible", "-i", "inventory.yml", *THROUGH_TUNNEL, NODE.name, "-a", "cat /etc/hostname")
    assert remote_laptop.run(*command).splitlines()[-1] == NODE.name


@pytest.mark.expected_logs("RuntimeError: injected")
@pytest.mark.parametrize(
    ("version", "code", "reason"),
    [
        ("91", CRASH, "The new version did not start"),
        ("92", HANG, "The time limit has expired"),
        ("93", WRONG_BROKER, "FAIL ServerUnreachable"),
        ("94", NO_SSH, "FAIL SshFailing"),
    ],
    ids=["crashes", "hangs", "cannot connect", "breaks SSH"],
)
def test_node_returns_from_a_faulty_version_while_its_pod_keeps_running(
    remote_laptop, tmp_path, version, code, reason
):
    old_version = version_of(NODE)
    process = pod_process()
    package = changed_package(tmp_path, version, additions={"agent/app/main.py": code})
    run = remote_laptop.play(
        "upgrade", airgap_dir=release(remote_laptop, package), edgekube_timeout=40, fails=True
    )
    output = " ".join(run.output.split())
    assert "Node shop failed" in output
    assert reason in output
    assert version_of(NODE) == old_version
    wait_until_node_works(remote_laptop)
    assert pod_process() == process
    wait_for_rollback_problem(remote_laptop, f"to {version} was rolled back", reason)
    assert "FAIL UpgradeRolledBack" in NODE.attempt("edgekube status --local").stdout
    print(status_of(NODE).describe())


@pytest.fixture(scope="module")
def next_package(laptop, tmp_path_factory):
    package = changed_package(tmp_path_factory.mktemp("next"), "100", additions={})
    return release(laptop, package) / package.name


def test_node_returns_to_its_version_after_a_power_cut_during_the_installation(remote_laptop, next_package):
    old_version = version_of(NODE)
    shutil.copytree(next_package.parent, NODE.path("/root/next"))
    NODE.run("nohup edgekube upgrade /root/next/*.deb >/root/output 2>&1 &")
    # dpkg replaces the old files only when it has unpacked all new ones.
    build = NODE.path("/usr/lib/edgekube/BUILD")
    eventually(lambda: build.read_text() == "100\n", "dpkg is replacing the files", 300, interval=0.01)
    NODE.power_off()
    NODE.start()
    wait_until_node_works(remote_laptop)
    assert version_of(NODE) == old_version
    assert NODE.run("dpkg --audit; dpkg --verify edgekube | grep -v /usr/share/ || true") == ""
    wait_for_rollback_problem(remote_laptop, "to 100 was rolled back", "lost power")
    print(status_of(NODE).describe())


def test_command_saves_a_snapshot_and_upgrades_the_server(remote_laptop, next_package):
    shutil.copytree(next_package.parent, SERVER.path("/root/next"))
    output = SERVER.run("edgekube upgrade /root/next/*.deb --timeout 1m")
    print(output)
    assert output.startswith("Saved the snapshot")
    assert output.endswith("to 100 has succeeded.\n")
    assert version_of(SERVER) == "100"
    units = "'edgekube-upgrade*' 'edgekube-rollback*'"
    assert SERVER.run(f"systemctl list-units --all --state=loaded --no-legend {units}") == ""


def test_node_that_is_offline_during_the_playbook_catches_up_without_another_run(remote_laptop, next_package):
    process = pod_process()
    NODE.run("systemctl stop edgekube-agent")
    remote_laptop.kubectl("wait", "--for=condition=Ready=Unknown", f"node/{NODE.name}", "--timeout=180s")
    run = remote_laptop.play("upgrade", *THROUGH_TUNNEL, airgap_dir=next_package.parent, edgekube_timeout=60)
    assert "catch up when they are online and not pinned: shop" in " ".join(run.output.split())
    NODE.run("systemctl start edgekube-agent")
    SERVER.run("edgekube rollout status daemonset/kube-system/host-changes")
    assert version_of(NODE) == "100"
    assert pod_process() == process
    assert "UpgradeRolledBack" not in NODE.run("edgekube status --local")
