"""The story of a home with three boards, whose Home Assistant must keep its history through every fault.

The boards are booted Debian 13 containers with slow cards, which get their addresses from a real DHCP server.
Home Assistant starts on the server, because that board is the worst one to lose. The tests run in order.
"""

import os
import re
import time

import pytest

from tests.support.machines import internet
from tests.support.machines.nspawn import USER, Lan, Machine
from tests.support.machines.router import Router, Subnet
from tests.support.paths import REPO_ROOT
from tests.system.apps.real_programs.clients import HomeAssistant
from tests.system.network.home import lease_of
from tests.system.stories.home.apps import BAD_IMAGE, LanClient, Sensor, publish_images
from tests.system.stories.home.phone import HEARTBEAT_URL, MESSAGES_URL, running_phone
from tests.system.stories.owner import Owner, create_machine, on_each

pytestmark = pytest.mark.timeout(3600)

LAN = Lan(f"home{os.getpid()}")
LAPTOP = Machine(LAN, "laptop")
NAS = Machine(LAN, "nas")
PI1 = Machine(LAN, "pi1")
PI2 = Machine(LAN, "pi2")
PI3 = Machine(LAN, "pi3")
BOARDS = (PI1, PI2, PI3)
OLD_SUBNET = Subnet(prefix="192.168.1", domain="old.home.arpa")
NEW_SUBNET = Subnet(prefix="192.168.178", domain="new.home.arpa")
QUIET_SECONDS = 150
"""A time that contains two heartbeats, two standby copies, and the alert of any lasting problem."""
POLICY = b"""\
apiVersion: edgekube.io/v1
kind: RolloutPolicy
metadata: {name: careful}
spec: {soakSeconds: 10}
"""


@pytest.fixture(scope="module")
def router(downloads):
    with (
        LAN,
        internet.running_internet(LAN, downloads=downloads, images={}),
        Router(LAN, has_uplink=True) as router,
    ):
        publish_images(LAN)
        router.start(OLD_SUBNET)
        yield router


@pytest.fixture(scope="module")
def phone(router):
    with running_phone(LAN) as phone:
        yield phone


@pytest.fixture(scope="module")
def owner(router):
    """Return the owner of a new cluster that runs the two examples."""
    for host, machine in enumerate((*BOARDS, LAPTOP, NAS), 11):
        options = {"host": host, "dhcp": True, "slow_card": machine in BOARDS}
        create_machine(LAN, machine.name, packages=("network-manager",), **options)
    owner = Owner(LAPTOP)
    owner.equip_laptop()
    on_each(LAN.machines, Machine.start)
    wait_for_leases(owner, OLD_SUBNET)
    on_each((*BOARDS, LAPTOP), owner.install_release)
    on_each(BOARDS, lambda board: owner.type("sudo edgekube node prepare", on=board))
    on_each(BOARDS, Machine.reboot)
    on_each(BOARDS, Machine.wait_for_ssh)
    wait_for_leases(owner, OLD_SUBNET)
    owner.start_server(PI1, lease_of(PI1))
    deploy(owner, "home-assistant")
    owner.type("(umask 077 && edgekube token add --ttl 1h --uses 2 > token)")
    for board in (PI2, PI3):
        owner.type(f"scp token pi@{lease_of(board)}:")
        server = f"https://{lease_of(PI1)}:6443"
        owner.type(f"sudo edgekube install agent --server {server} --token-file token --wait 5m", on=board)
        if board == PI2:
            deploy(owner, "mosquitto")
    owner.type("kubectl rollout status deployment/home-assistant")
    owner.type("kubectl rollout status deployment/mosquitto")
    return owner


@pytest.fixture(scope="module")
def sensor(owner):
    client = LanClient(LAPTOP, BOARDS)
    home_assistant = HomeAssistant.create_owner(client)
    home_assistant.connect_to_broker()
    return Sensor(client, home_assistant)


def deploy(owner, app):
    """Apply an unchanged example, and wait until it has one of the nodes that have joined so far."""
    owner.save(f"{app}.yaml", (REPO_ROOT / f"examples/{app}.yaml").read_bytes())
    owner.type(f"kubectl apply -f {app}.yaml")
    owner.wait(lambda: node_of(owner, app), f"{app} has a node")


def node_of(owner, app):
    found = re.search(r"\bpi\d\b", owner.read(f"kubectl get pods -l app={app} -o wide"))
    return found and found[0]


def wait_for_leases(owner, subnet):
    def has_lease(machine):
        return not machine.is_on() or lease_of(machine).startswith(f"{subnet.prefix}.")

    owner.wait(lambda: all(map(has_lease, LAN.machines)), "the router lists all machines")


def configure_backups(owner):
    nas = lease_of(NAS)
    owner.type(f"ssh pi@{nas} 'cat /etc/ssh/ssh_host_*_key.pub' | sed 's/^/{nas} /' > backup-hosts")
    destination = f"sftp://pi@{nas}/home/{USER}/backups"
    owner.type(f"edgekube backup configure {destination} --ssh-key backup-ssh --known-hosts backup-hosts")


def wait_for_alert(owner, phone, pattern):
    """Wait until the status has a problem and the phone shows it. Return its summary."""
    summary = owner.wait_for_problem(pattern)["summary"]
    owner.wait(lambda: phone.shows(summary), "the phone shows the problem")
    return summary


def wait_for_resolution(owner, phone, summary):
    owner.wait(lambda: phone.shows(f"RESOLVED: {summary}"), "the phone shows that the problem is resolved")


def test_protected_home_raises_no_alarm(owner, phone, sensor):
    sensor.measure()
    for claim in ("home-assistant", "mosquitto"):
        owner.type(f"edgekube volume protect {claim} --yes --interval 1m")
    owner.type("ssh-keygen -q -t ed25519 -N '' -f backup-ssh")
    owner.type(
        r'echo "restrict,command=\"internal-sftp\" $(cat backup-ssh.pub)" | '
        f"ssh pi@{lease_of(NAS)} 'mkdir -p .ssh backups && cat >> .ssh/authorized_keys'"
    )
    configure_backups(owner)
    owner.type("(umask 077 && edgekube backup key > backup.key)")
    owner.type("edgekube backup add")
    owner.save("policy.yaml", POLICY)
    owner.type("kubectl apply -f policy.yaml")
    owner.type("kubectl annotate deployment/home-assistant edgekube.io/rollout-policy=careful")
    owner.type("edgekube rollout status deployment/home-assistant")
    owner.wait_until_all_right(nodes=3)
    owner.type(f"edgekube alert add '{MESSAGES_URL}'")
    owner.type(f"edgekube alert add --heartbeat '{HEARTBEAT_URL}'")
    assert phone.shows("New and resolved problems will be sent here.")

    phone.clear()
    sensor.measure()
    time.sleep(QUIET_SECONDS)
    assert phone.heartbeats
    assert not phone.messages


def test_house_loses_power_and_one_board_stays_off(owner, router, phone, sensor):
    router.stop()
    on_each((*BOARDS, NAS), Machine.power_off)
    phone.clear()
    on_each((PI1, PI2, NAS), Machine.start)
    PI1.wait_until("curl --silent --fail 127.0.0.1:8123/manifest.json", seconds=600)
    router.start(OLD_SUBNET)
    wait_for_leases(owner, OLD_SUBNET)
    sensor.measure()
    summary = wait_for_alert(owner, phone, "Node pi3 is offline")
    assert phone.heartbeats

    PI3.start()
    owner.wait_until_all_right(nodes=3)
    wait_for_resolution(owner, phone, summary)


def test_new_router_has_another_subnet(owner, router, phone, sensor):
    # This schedule brings the nightly backup forward.
    soon = time.gmtime(time.time() + QUIET_SECONDS)
    owner.type(f"edgekube backup configure --schedule '{soon.tm_min} {soon.tm_hour} * * *'")
    phone.clear()
    router.start(NEW_SUBNET)
    wait_for_leases(owner, NEW_SUBNET)
    owner.type(f"kubectl config set-cluster edgekube --server https://{lease_of(PI1)}:6443")
    sensor.measure()
    owner.wait(lambda: owner.status().get("nodes") == {"ready": 3, "total": 3}, "all nodes have reconnected")

    # The owner forgets that the NAS has a new address too.
    wait_for_alert(owner, phone, r"^\w*Backup")
    configure_backups(owner)
    owner.type("edgekube backup add")
    owner.wait_until_all_right(nodes=3)


def test_bad_update_is_rolled_back(owner, phone, sensor):
    phone.clear()
    owner.type(f"kubectl set image deployment/home-assistant home-assistant={BAD_IMAGE}")
    assert "RolledBack" in owner.type("edgekube rollout status deployment/home-assistant", exit_code=1)
    sensor.measure()
    summary = wait_for_alert(owner, phone, "RolledBack")

    owner.type("edgekube rollout undo deployment/home-assistant")
    owner.wait_until_all_right(nodes=3)
    wait_for_resolution(owner, phone, summary)


def test_card_of_the_server_dies(owner, phone, sensor):
    # No backup has these readings. The last one is retained in Mosquitto, so it alone would prove nothing.
    sensor.measure()
    sensor.measure()
    time.sleep(QUIET_SECONDS)
    assert node_of(owner, "home-assistant") == PI1.name
    assert re.search(r"Recovery: .*pi2.* can replace the server", owner.type("edgekube status"))
    PI1.power_off()
    phone.clear()
    time.sleep(QUIET_SECONDS)
    assert not phone.heartbeats

    owner.type(f"scp backup.key pi@{lease_of(PI2)}:")
    owner.type("sudo edgekube backup restore server --key-file backup.key && rm backup.key", on=PI2)
    owner.type(f"kubectl config set-cluster edgekube --server https://{lease_of(PI2)}:6443")
    sensor.measure()
    owner.wait(lambda: phone.heartbeats, "the new server sends heartbeats")


def test_new_server_protects_the_home_again(owner, sensor):
    owner.type("edgekube alert test")
    owner.type("edgekube backup add")
    owner.type("edgekube backup verify")
    owner.wait_until_all_right(nodes=2)
    before = node_of(owner, "home-assistant")
    owner.type("edgekube volume move home-assistant")
    sensor.measure()
    assert node_of(owner, "home-assistant") != before
