"""Tests `edgekube node ssh` and the playbooks on booted Debian machines behind NAT.

The laptop can reach only the server. Both shops use the same private address. The machines were installed by
hand, so the inventory does not know their settings. The tests run in order.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from tests.support.machines.bundles import current_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.laptop import Laptop, invocation
from tests.support.machines.nspawn import BOOT_ID, Lan, Machine

pytestmark = pytest.mark.timeout(1800)

LAN = Lan("remote")
SERVER, SHOP1, SHOP2 = MACHINES = [Machine(LAN, name) for name in ("pi0", "shop1", "shop2")]
CONFIG = "/etc/edgekube/config.yaml"
IS_REMOVED = "! systemctl is-active remove-edgekube && test ! -e /usr/bin/edgekube -a ! -e /var/lib/edgekube"


def boot_with_package(machine, package):
    site = MACHINES.index(machine)
    LAN.create(machine.name, Image("trixie", RUNTIME), host=10 + site, site=site)
    machine.put(package, "/var/tmp/edgekube.deb")
    machine.start()
    machine.run("apt-get install --yes --no-install-recommends /var/tmp/edgekube.deb")


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    package = current_package()
    with LAN, ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: boot_with_package(machine, package), MACHINES))
        url = f"https://{SERVER.address}:6443"
        audit = "--audit-log-path /var/log/audit.log"
        SERVER.run(f"edgekube install both --tls-san fleet.example.com {audit} --wait 5m")
        token = SERVER.run("edgekube token add")
        join = (
            f"cat >token && edgekube install agent --server {url} --token-file token --max-pods 30 --wait 5m"
        )
        list(pool.map(lambda machine: machine.run(join, stdin=token), (SHOP1, SHOP2)))

        control_node = Laptop(LAN, tmp_path_factory.mktemp("laptop"), inventory="edgekube.yml")
        control_node.set_up([], [])
        home = control_node.home
        (home / "group_vars").mkdir()
        (home / "edgekube.yml").write_text("plugin: edgekube.fleet.cluster\n")
        variables = {
            "ansible_user": "pi",
            "ansible_pipelining": True,
            "ansible_python_interpreter": "/usr/bin/python3",
            "airgap_dir": str(package.parent),
            "board_prepare": False,
        }
        (home / "group_vars/all.yml").write_text(yaml.safe_dump(variables))
        admin = SERVER.run(f"edgekube user kubeconfig --server {url}")
        control_node.run("edgekube", "user", "kubeconfig", "--from=-", "--name=shed", "--merge", stdin=admin)
        control_node.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=300s")
        yield control_node


def settings_of(machine):
    return yaml.safe_load(machine.path(CONFIG).read_text())


def test_node_ssh_reaches_each_board_behind_nat_and_is_audited(laptop):
    direct = LAN.attempt(["ssh", "-F", LAN.ssh_config, SHOP1.address, "true"])
    assert "Connection refused" in direct.stderr
    for shop in (SHOP1, SHOP2):
        name = laptop.run(
            "edgekube", "node", "ssh", f"pi@{shop.name}", "--", "-F", LAN.ssh_config, "hostname"
        )
        assert name == f"{shop.name}\n"
    SERVER.wait_until("grep nodes/shop2/ssh /var/log/audit.log | grep '\"code\":101'")
    SHOP2.wait_until("journalctl -u edgekube-agent | grep \"SSH stream of user 'kubernetes-admin'\"")


def test_site_playbook_survives_the_agent_restart_and_keeps_the_other_settings(laptop):
    before = {machine: settings_of(machine) for machine in MACHINES}
    server = invocation(SERVER, "server")
    kubeconfig = (laptop.home / ".kube/config").read_text()
    run = laptop.play("site", "--limit=pi0,shop1", extra_agent_args="--node-label room=till")
    assert run.changed == {"shop1": 1}
    assert laptop.kubectl("get", "nodes", "-l", "room=till", "-o", "name") == "node/shop1\n"
    before[SHOP1]["node-labels"] = "room=till"
    assert {machine: settings_of(machine) for machine in MACHINES} == before
    assert invocation(SERVER, "server") == server
    assert (laptop.home / ".kube/config").read_text() == kubeconfig


def test_site_playbook_reports_settings_that_were_rolled_back(laptop):
    before = settings_of(SHOP1)
    run = laptop.play("site", "--limit=pi0,shop1", extra_agent_args="--node-ip 192.168.8.99", fails=True)
    assert "does not have the address" in " ".join(run.output.split())
    assert settings_of(SHOP1) == before
    SHOP1.wait_until("edgekube status --gate --online")


def test_reboot_playbook_waits_for_a_board_behind_nat(laptop):
    before = SHOP1.run(f"cat {BOOT_ID}")
    laptop.play("reboot", "--limit=shop1")
    assert SHOP1.run(f"cat {BOOT_ID}") != before


def test_remove_node_playbook_uninstalls_a_board_behind_nat(laptop):
    laptop.play("remove_node", node="shop2")
    assert laptop.nodes().keys() == {"pi0", "shop1"}
    SHOP2.wait_until(IS_REMOVED)


def test_reset_playbook_uninstalls_the_agents_before_the_server(laptop):
    assert laptop.play("reset").changed.keys() == {"pi0", "shop1"}
    for machine in (SERVER, SHOP1):
        machine.wait_until(IS_REMOVED)
