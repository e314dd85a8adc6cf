"""Tests booted Debian 13 machines whose network manager gets its leases from a real DHCP server.

All tests run once with NetworkManager, and once with systemd-networkd and Armbian's rule. The machines are
containers without udev, so NetworkManager would also take the veth pairs that udev's rules hide on a board.
"""

import os
import time

import pytest

from tests.support.machines.nspawn import Lan, Machine
from tests.support.machines.router import Router, Subnet
from tests.support.waiting import eventually
from tests.system.network.home import (
    HOST_PORT,
    MANAGERS,
    RECOVERY_SECONDS,
    ROGUE_GATEWAY,
    Home,
    app_pod,
    lease_of,
)

pytestmark = pytest.mark.timeout(1200)

FIRST = Subnet(prefix="192.168.1", domain="first.home.arpa")
SECOND = Subnet(prefix="192.168.178", domain="second.home.arpa")
# The time in which a DHCP client sends its first requests, and a server in a pod would have answered.
DHCP_SECONDS = 10


@pytest.fixture(scope="module", params=MANAGERS, ids=lambda manager: manager.unit)
def home(request):
    with Lan(f"dhcp{os.getpid()}") as lan, Router(lan) as router:
        router.start(FIRST)
        created = Home(lan, router, manager=request.param)
        created.install()
        created.wait_until_healthy()
        yield created


def other_subnet(home):
    return SECOND if home.router.subnet.prefix == FIRST.prefix else FIRST


def assert_only_the_lan_is_managed(home):
    for machine in home.machines:
        interfaces = home.is_managed(machine)
        ours = {name: is_managed for name, is_managed in interfaces.items() if name.startswith("ek")}
        assert interfaces["eth0"]
        assert len(ours) >= 2
        assert not any(ours.values()), ours


def test_manager_takes_other_new_interfaces_but_not_ours(home):
    home.node.run("ip link add ethx type veth peer name cable")
    try:
        eventually(lambda: home.is_managed(home.node).get("ethx"), "the manager takes the new interface")
    finally:
        home.node.run("ip link delete ethx")
    assert_only_the_lan_is_managed(home)


def test_restart_of_the_manager_does_not_change_the_pod_network(home):
    def pod_network():
        script = "ip -o address | grep ': ek'; ip route | grep ' dev ek'; ip rule"
        repairs = "journalctl -u edgekube-agent | grep -c 'restoring the interface'"
        return [machine.attempt(f"{script}; {repairs}").stdout for machine in home.machines]

    before = (pod_network(), home.app_processes())
    home.on_each(lambda machine: machine.run(f"systemctl restart {home.manager.unit}"))
    home.wait_until_healthy()
    assert (pod_network(), home.app_processes()) == before
    assert_only_the_lan_is_managed(home)


def test_pod_with_a_dhcp_server_does_not_become_the_gateway(home):
    node = home.node
    restart = f"systemctl restart {home.manager.unit}"

    def is_gateway():
        return ROGUE_GATEWAY in node.run("ip route show default")

    pod = app_pod("rogue", node)
    pod["spec"]["containers"][0] |= {
        "command": ["udhcpd", "-f", "/udhcpd.conf"],
        "securityContext": {"capabilities": {"add": ["NET_RAW"]}},
    }
    home.apply(pod)
    try:
        node.wait_until("pgrep -x udhcpd")
        interface = node.run("basename $(dirname $(grep -l ' rogue$' /sys/class/net/*/ifalias))").strip()
        time.sleep(DHCP_SECONDS)
        assert not is_gateway()
        assert_only_the_lan_is_managed(home)

        # The interface's filter protects the node even if the manager takes the interface.
        node.run(f"systemctl stop edgekube-agent && rm {home.manager.exclusion} && {restart}")
        eventually(lambda: home.is_managed(node)[interface], "the manager takes the pod's interface")
        time.sleep(DHCP_SECONDS)
        assert not is_gateway()

        node.run(f"tc filter delete dev {interface} egress && {restart}")
        eventually(is_gateway, "the pod is a gateway without both protections")
    finally:
        node.run("systemctl start edgekube-agent")
    eventually(lambda: not is_gateway(), "the agent has removed the route")
    home.server.run("edgekube delete pod rogue")
    node.wait_until(f"test ! -e /sys/class/net/{interface}")
    home.wait_until_healthy()
    assert_only_the_lan_is_managed(home)


def test_apps_recover_when_the_router_starts_after_the_machines(home):
    subnet = home.router.subnet
    home.router.stop()
    home.on_each(Machine.power_off)
    home.on_each(Machine.start)
    for machine in home.machines:
        name = f"web-{machine.name}"
        eventually(
            lambda machine=machine, name=name: (
                home.in_pod(machine, f"wget -qO- http://{name}.default") == name
            ),
            f"the Service {name} and its name work without the router",
            RECOVERY_SECONDS,
        )
        machine.wait_until(f"curl -sf 127.0.0.1:{HOST_PORT}")
    home.server.wait_until("edgekube get nodes")
    late_port = HOST_PORT + 1
    home.apply(app_pod("late", home.server, host_port=late_port))
    home.server.wait_until(f"curl -sf 127.0.0.1:{late_port}")
    assert [lease_of(machine) for machine in home.machines] == ["", ""]
    assert not home.reaches_lan_name(home.server, host_port=late_port)
    processes = home.app_processes()

    # With another domain, a resolv.conf from before the power cut cannot pass the test.
    home.router.start(Subnet(prefix=subnet.prefix, domain="late.home.arpa"))
    home.wait_until_healthy()
    assert home.reaches_lan_name(home.server, host_port=late_port)
    assert home.app_processes() == processes
    assert_only_the_lan_is_managed(home)
    home.server.run("edgekube delete pod late")
    home.server.wait_until(f"! curl -sf 127.0.0.1:{late_port}")


def test_apps_recover_when_the_router_and_its_switch_restart(home):
    subnet = home.router.subnet
    processes = home.app_processes()
    home.unplug_router()
    for machine in home.machines:
        assert home.in_pod(machine, f"wget -qO- http://web-{machine.name}.default") == f"web-{machine.name}"
    home.plug_in_router(subnet)
    home.wait_until_healthy()
    assert home.app_processes() == processes


def test_apps_recover_when_the_router_changes_its_subnet_and_its_domain(home):
    processes = home.app_processes()
    # The machines keep their carrier, so systemd-networkd uses its old lease until that expires.
    home.router.start(other_subnet(home))
    home.wait_until_healthy()
    assert home.app_processes() == processes


def test_status_names_the_settings_that_keep_addresses_of_the_old_subnet(home):
    def set_pool():
        metadata = {"name": "cloud-config", "namespace": "kube-system"}
        data = {"pool.default": f"{home.router.subnet.prefix}.240"}
        home.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})

    def wait_for_problem(machine, reason):
        def find():
            return next((each for each in home.problems(machine) if each["reason"] == reason), None)

        return eventually(find, f"status on {machine.name} reports {reason}", RECOVERY_SECONDS, interval=5)

    settings = (
        (home.server, "advertise", "ServerAddressMissing"),
        (home.node, "node-ip", "NodeAddressMissing"),
    )
    for machine, key, _ in settings:
        machine.run(f"edgekube config set {key}={lease_of(machine)}")
    set_pool()
    pool_url = f"http://{home.router.subnet.prefix}.240:8000"
    eventually(lambda: home.router.fetch(pool_url) == "web-pi2", "the pool's address responds")
    home.wait_until_healthy()

    subnet = other_subnet(home)
    home.unplug_router()
    home.plug_in_router(subnet)
    home.wait_for_leases()
    for machine, key, reason in settings:
        problem = wait_for_problem(machine, reason)
        assert f"The setting {key} is" in problem["message"]
        machine.run(problem["command"])
    assert "configmap/cloud-config" in wait_for_problem(home.server, "PoolOutsideSubnet")["command"]
    set_pool()
    home.wait_until_healthy()
