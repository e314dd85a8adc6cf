"""The story of three shops behind NAT, whose boards are installed, updated and replaced without a login.

The boards are booted Debian 13 containers with slow cards. They install themselves from prepared cards, and
run no SSH server. The server stands for a rented machine. The tests run in order.
"""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from edgekube.install import bundle, signatures
from tests.support.boards import cards, firmware
from tests.support.machines import internet
from tests.support.machines.bundles import bundle_of, package_in
from tests.support.machines.images import run
from tests.support.machines.nspawn import LAPTOP as GATEWAY
from tests.support.machines.nspawn import USER, Lan, Machine
from tests.support.site_proxies import PASSWORD, only_the_proxy, proxy_commands
from tests.system.fleet_updates.host_inputs import publish
from tests.system.guides.home import HOME
from tests.system.stories.owner import NEXT_VERSION, Owner, create_machine, on_each
from tests.system.stories.shops import till
from tools.release.repository import local_key

pytestmark = pytest.mark.timeout(3600)

LAN = Lan(f"shops{os.getpid()}")
LAPTOP = Machine(LAN, "laptop")
SERVER = Machine(LAN, "hq")
CANARY = Machine(LAN, "shop1")
BEHIND_PROXY = Machine(LAN, "shop2")
OFF_AT_NIGHT = Machine(LAN, "shop3")
SPARE = Machine(LAN, "spare")
SHOPS = (CANARY, BEHIND_PROXY, OFF_AT_NIGHT)
ALWAYS_ON = (CANARY, BEHIND_PROXY)
CURRENCIES = {CANARY: "CHF", BEHIND_PROXY: "EUR", OFF_AT_NIGHT: "DKK", SPARE: "CHF"}
HOST_CHANGES = "daemonset/kube-system/host-changes"
SECURITY = "Debian-Security"
# systemd-tmpfiles creates this file at the first boot after the security update.
REBOOTED = "/var/lib/rebooted-after-update"
POSTINST = f"touch /run/reboot-required; echo 'f! {REBOOTED}' > /etc/tmpfiles.d/patched.conf"


@pytest.fixture(scope="module")
def owner(downloads, tmp_path_factory):
    """Yield the owner of a server that has no other nodes yet. The laptop has a signed bundle."""
    with LAN, internet.running_internet(LAN, downloads=downloads, images={}), ExitStack() as stack:
        create_machine(LAN, LAPTOP.name, packages=(), host=2)
        create_machine(LAN, SERVER.name, packages=(), host=10)
        LAPTOP.put(LAPTOP.path(publish(LAPTOP, "patched", "1", label=SECURITY)), "/srv/vulnerable.deb")
        publish(LAPTOP, "patched", "2", label=SECURITY, postinst=POSTINST)
        install_vulnerable_package(SERVER)
        mirror = (sys.executable, "-m", "http.server", "--directory", LAPTOP.path("/srv"), 80)
        proxies = proxy_commands(tmp_path_factory.mktemp("proxies"), [SERVER.address], address=GATEWAY)
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        for command in (*proxies, mirror):
            stack.callback(stack.enter_context(subprocess.Popen(LAN.command(command), **quiet)).kill)
        # The bundle is built outside the laptop, because that needs Debian's real archive.
        folder = bundle_of(package_in(downloads / "edgekube"), LAPTOP.path(f"{HOME}/bundle"))
        with local_key(tmp_path_factory.mktemp("key")) as key:
            signatures.sign(folder / bundle.CHECKSUMS, key)
            run("gpg", "--output", LAPTOP.path(f"{HOME}/my-key.gpg"), "--export", key)

        owner = Owner(LAPTOP)
        owner.equip_laptop()
        on_each((LAPTOP, SERVER), Machine.start)
        on_each((LAPTOP, SERVER), owner.install_release)
        owner.start_server(SERVER, SERVER.address)
        owner.type(f"sudo edgekube config set websocket-port=6480 websocket-proxies={GATEWAY}", on=SERVER)
        owner.type("cat edgekube.gpg >> ~/my-key.gpg")
        yield owner


def install_vulnerable_package(machine):
    """Add a package to a machine's operating system for which the security archive has an update."""
    machine.put(LAPTOP.path("/srv/vulnerable.deb"), "/srv/vulnerable.deb")
    run("chroot", machine.path("/"), "dpkg", "--install", "/srv/vulnerable.deb")
    source = f"deb [trusted=yes] http://{GATEWAY}/{SECURITY} ./\n"
    machine.path("/etc/apt/sources.list.d/security.list").write_text(source)


def ship(owner, board, *, name):
    """Prepare a card on the laptop, and boot a board from it in a shop."""
    slot = f"/media/{USER}/bootfs"
    LAPTOP.path(slot).parent.mkdir(exist_ok=True)
    cards.flash(LAPTOP.path(slot), "pi-os-13")
    LAPTOP.run(f"chown -R {USER}: {slot}")
    server = f"https://{SERVER.address}:6443"
    if board == BEHIND_PROXY:
        owner.save("proxy", f"http://shop:{PASSWORD}@{GATEWAY}:3128\n".encode())
        server = f"wss://{GATEWAY} --proxy-file proxy"
    owner.type(f"(umask 077 && edgekube token add --ttl 72h --node-name {name} > token)")
    owner.type(
        f"EDGEKUBE_KEYRING=~/my-key.gpg edgekube node prepare {slot} --name {name} --bundle bundle "
        f"--server {server} --token-file token --arch {run('dpkg', '--print-architecture').strip()}"
    )

    site = len(LAN.machines)
    options = {"host": 10 + site, "site": site, "slow_card": True}
    cmdline = firmware.load(LAPTOP.path(slot)).cmdline
    create_machine(LAN, board.name, packages=("cloud-init",), cmdline=cmdline, **options)
    shutil.move(LAPTOP.path(slot), board.path("/boot/firmware"))
    board.path("/etc/cloud/cloud.cfg.d/99-board.cfg").write_text(cards.CLOUD_INIT_SETTINGS)
    board.path("/etc/ssh/sshd_not_to_be_run").touch()
    install_vulnerable_package(board)
    board.power_on()
    if board == BEHIND_PROXY:
        run("ip", "netns", "exec", board.router, "nft", "-f", "-", stdin=only_the_proxy(GATEWAY))


def open_shop(owner, name):
    owner.wait(lambda: " Ready " in owner.read(f"kubectl get node {name}"), f"{name} has joined")
    owner.type(f"kubectl label node {name} topology.kubernetes.io/zone={name} role=shop")


def apply(owner, kind, *, name, **fields):
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
    owner.save(f"{name}.yaml", json.dumps(manifest).encode())
    owner.type(f"kubectl apply -f {name}.yaml")


def set_tax(owner, tax):
    apply(owner, "ConfigMap", name="settings", data={"CURRENCY": "EUR", "TAX": tax})


def push(owner, folder, *, version):
    owner.save("till.tar", till.build(folder, version))
    owner.type(f"edgekube image push till:{version} --archive till.tar")


def wait_for_tills(owner, boards, pattern):
    """Wait until each board responds with the pattern, in which `{}` stands for the shop's own currency."""
    expected = [pattern.format(CURRENCIES[board]) for board in boards]
    owner.wait(lambda: list(map(till.response, boards)) == expected, f"the tills show {expected}")


def follow_host_change(owner):
    """Follow a change through the server's restart. Promote it when only the closed shop holds it up."""
    status = f"edgekube rollout status {HOST_CHANGES}"
    with ThreadPoolExecutor() as pool:
        first_terminal = pool.submit(owner.type, status)
        owner.wait(
            lambda: "Wave rest continues when" in owner.read(f"{status} --no-watch"),
            "the change waits for the closed shop",
        )
        owner.type(f"edgekube rollout promote {HOST_CHANGES}")
    first_terminal.result()


def version_on(machine, package):
    """Read the installed version of a package from a machine's disk."""
    return run("dpkg-query", f"--admindir={machine.path('/var/lib/dpkg')}", "-Wf", "${Version}", package)


def is_up_to_date(machine):
    versions = (version_on(machine, "edgekube"), version_on(machine, "patched"))
    return versions == (NEXT_VERSION, "2") and machine.path(REBOOTED).exists()


def test_boards_join_from_their_cards(owner):
    for board in SHOPS:
        ship(owner, board, name=board.name)
    for board in SHOPS:
        open_shop(owner, board.name)
        assert "Connection refused" in board.attempt("true").stderr
    owner.type("kubectl label node shop1 ring=canary")
    owner.type("kubectl annotate node shop3 edgekube.io/connection=intermittent")
    owner.wait_until_all_right(nodes=4)


def test_pushed_app_has_the_settings_of_each_shop(owner, tmp_path):
    push(owner, tmp_path, version=1)
    set_tax(owner, "19")
    apply(owner, "Secret", name="login", stringData={"PASSWORD": "first"})
    owner.save("till.yaml", Path(__file__).with_name("till.yaml").read_bytes())
    owner.type("kubectl apply -f till.yaml")
    owner.type("edgekube rollout status daemonset/till")
    assert list(map(till.response, SHOPS)) == ["v1 CHF 19 first", "v1 EUR 19 first", "v1 DKK 19 first"]
    owner.wait_until_all_right(nodes=4)


def test_bad_config_map_reaches_only_the_canary(owner):
    with till.customers(SHOPS) as responses:
        set_tax(owner, "twenty")
        assert "RolledBack" in owner.type("edgekube rollout status daemonset/till", exit_code=1)
        wait_for_tills(owner, SHOPS, "v1 {} 19 first")
        owner.wait_for_problem("RolledBack")
    assert responses == {
        CANARY: {"v1 CHF 19 first", ""},
        BEHIND_PROXY: {"v1 EUR 19 first"},
        OFF_AT_NIGHT: {"v1 DKK 19 first"},
    }


def test_fix_and_new_version_finish_while_one_shop_is_off(owner, tmp_path):
    OFF_AT_NIGHT.power_off()
    set_tax(owner, "20")
    owner.type("edgekube rollout status daemonset/till")
    wait_for_tills(owner, ALWAYS_ON, "v1 {} 20 first")
    push(owner, tmp_path, version=2)
    owner.type("kubectl set image daemonset/till till=till:2")
    owner.type("edgekube rollout status daemonset/till")
    wait_for_tills(owner, ALWAYS_ON, "v2 {} 20 first")
    owner.wait_until_all_right(nodes=3)


def test_upgrade_of_edgekube_interrupts_no_till(owner, downloads):
    package = package_in(downloads / "next").name
    for file in (package, "SHA256SUMS", "SHA256SUMS.sig"):
        owner.type(f"curl --fail --remote-name https://{internet.RELEASES}/next/{file}")
    with till.customers(ALWAYS_ON) as responses:
        owner.type(f"edgekube node upgrade {package}")
        short_soak = json.dumps({"spec": {"soakSeconds": 10}})
        owner.type(f"kubectl -n kube-system patch rolloutpolicy host-changes --type merge -p '{short_soak}'")
        follow_host_change(owner)
    assert {version_on(machine, "edgekube") for machine in (SERVER, *ALWAYS_ON)} == {NEXT_VERSION}
    assert responses == {CANARY: {"v2 CHF 20 first"}, BEHIND_PROXY: {"v2 EUR 20 first"}}
    owner.wait_until_all_right(nodes=3)


def test_security_update_is_installed_with_its_reboot(owner):
    assert not any(map(is_up_to_date, (SERVER, *SHOPS)))
    owner.type("edgekube node upgrade --security")
    follow_host_change(owner)
    assert all(map(is_up_to_date, (SERVER, *ALWAYS_ON)))
    wait_for_tills(owner, ALWAYS_ON, "v2 {} 20 first")
    owner.wait_until_all_right(nodes=3)


def test_shop_opens_without_its_connection_and_catches_up_later(owner):
    OFF_AT_NIGHT.set_carrier(enabled=False)
    OFF_AT_NIGHT.power_on()
    wait_for_tills(owner, [OFF_AT_NIGHT], "v1 {} 19 first")

    OFF_AT_NIGHT.set_carrier(enabled=True)
    owner.wait(lambda: is_up_to_date(OFF_AT_NIGHT), "the board has both updates")
    wait_for_tills(owner, SHOPS, "v2 {} 20 first")
    owner.wait_until_all_right(nodes=4)


def test_stolen_board_does_not_get_the_new_password(owner):
    CANARY.power_off()
    owner.wait_for_problem("Node shop1 is offline")
    assert 'board "shop1" removed' in owner.type("edgekube node remove shop1 --revoke-token")
    CANARY.power_on()
    wait_for_tills(owner, [CANARY], "v2 {} 20 first")

    owner.type("kubectl annotate secret/login edgekube.io/rotation=immediate")
    apply(owner, "Secret", name="login", stringData={"PASSWORD": "second"})
    wait_for_tills(owner, (BEHIND_PROXY, OFF_AT_NIGHT), "v2 {} 20 second")
    assert till.response(CANARY) == "v2 CHF 20 first"
    assert owner.status()["nodes"] == {"ready": 3, "total": 3}


def test_new_board_with_the_old_bundle_catches_up_while_the_stolen_one_runs(owner):
    ship(owner, SPARE, name="shop1")
    open_shop(owner, "shop1")
    owner.type("kubectl label node shop1 ring=canary")
    owner.wait(lambda: is_up_to_date(SPARE), "the new board has both updates")
    wait_for_tills(owner, [SPARE], "v2 {} 20 second")
    assert till.response(CANARY) == "v2 CHF 20 first"
    owner.wait_until_all_right(nodes=4)
