"""Options and fixtures. A test that does more than read says so by `@pytest.mark.needs(...)`."""

import getpass
import json
import secrets
import sys
import tempfile
import time
from pathlib import Path

import pytest

from .board import BOOT_ID, Board, eventually
from .node import Cluster, Node
from .report import Report

PERMISSIONS = {
    "write": "write a file of 64 MB in /var/tmp, with load again and again for a minute",
    "load": "keep all processors busy",
    "pods": "run pods in a namespace of their own",
    "reboot": "reboot, or cut the power if --power-off is given",
    "crash": "crash the kernel; if the watchdog fails, somebody must pull the plug",
}
# Measurements of an idle board first, what may lose it last.
ORDER = ("test_system", "test_storage", "test_load", "test_pods", "test_restarts")
SUDO_PASSWORD = pytest.StashKey[str]()


def pytest_addoption(parser):
    add = parser.getgroup("boards").addoption
    allowed = "; ".join(f"{name}: {text}" for name, text in PERMISSIONS.items())
    add("--board", action="append", default=[], metavar="USER@HOST", help="a board to test; may be repeated")
    add("--allow", default="", metavar="LIST", help=f"what tests may do besides reading, or all. {allowed}")
    add("--ssh-config", metavar="FILE", help="instead of ~/.ssh/config")
    add("--ask-sudo-password", action="store_true", help="ask once for the sudo password of the boards")
    add("--sudo-password-file", type=Path, metavar="FILE", help="read the sudo password from a file instead")
    add("--kubeconfig", default="", metavar="FILE", help="of the boards' cluster; default: kubectl's")
    add("--image", default="busybox:stable", help="an image with busybox that the boards have or can pull")
    add("--power-off", metavar="COMMAND", help="cuts the power of {host}: a smart plug, a PoE port")
    add("--power-on", metavar="COMMAND", help="gives it back")
    add(
        "--sample-seconds",
        type=int,
        default=60,
        metavar="N",
        help="how long idle writes and load are watched",
    )
    add("--patience", type=float, default=300, metavar="SECONDS", help="how long a boot or a pod may take")
    add("--report", type=Path, metavar="FILE", help="save the report, too")


def permissions(config):
    names = set(filter(None, config.option.allow.split(",")))
    return set(PERMISSIONS) if names == {"all"} else names


def read_sudo_password(config):
    """Return the sudo password of the boards, or "" if no option provides one."""
    if file := config.option.sudo_password_file:
        try:
            return file.read_text().rstrip("\r\n")
        except OSError as error:
            raise pytest.UsageError(f"--sudo-password-file {file}: {error.strerror}") from error
    return getpass.getpass("sudo password: ") if config.option.ask_sudo_password else ""


def pytest_configure(config):
    if unknown := permissions(config) - PERMISSIONS.keys():
        raise pytest.UsageError(f"--allow {','.join(unknown)}: give all, or some of {','.join(PERMISSIONS)}")
    if bool(config.option.power_off) != bool(config.option.power_on):
        raise pytest.UsageError("--power-off and --power-on need each other")
    config.stash[SUDO_PASSWORD] = read_sudo_password(config)
    config.addinivalue_line("markers", "needs(*permissions): runs only if --allow names them")
    config.pluginmanager.register(Report(config.option.report))


def pytest_generate_tests(metafunc):
    metafunc.parametrize("board", metafunc.config.option.board, indirect=True, scope="session")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    items.sort(key=lambda item: (item.callspec.indices["board"], ORDER.index(item.path.stem)))
    for item in items:
        needed = {name for mark in item.iter_markers("needs") for name in mark.args}
        if not needed <= permissions(config):
            item.add_marker(pytest.mark.skip(f"needs --allow {','.join(sorted(needed))}"))
        if config.pluginmanager.hasplugin("timeout"):
            item.add_marker(pytest.mark.timeout(0))  # --patience bounds each wait.


@pytest.fixture(scope="session")
def options(pytestconfig):
    return pytestconfig.option


@pytest.fixture
def note(record_property):
    """Put a finding into the report."""
    return lambda text: record_property("measured", text)


@pytest.fixture(scope="session")
def board(request, options):
    words = ["-F", options.ssh_config] if options.ssh_config else []
    with tempfile.TemporaryDirectory() as folder:
        if sys.platform != "win32":
            # One login for all: each one writes to the card.
            words += ["-oControlMaster=auto", f"-oControlPath={folder}/ssh", "-oControlPersist=120"]
        made = Board(request.param, tuple(words), options.patience, request.config.stash[SUDO_PASSWORD])
        made.run("true")
        made.check_sudo_password()
        yield made
        made.disconnect()


@pytest.fixture(scope="session")
def node(board, options):
    """The board's Node, found by its boot id: names and machine ids may be those of another board."""
    cluster = Cluster(options.kubeconfig, options.patience)
    boot_id = board.read(BOOT_ID)
    nodes = cluster.get("nodes")
    for each in nodes.get("items", ()):
        if each.get("status", {}).get("nodeInfo", {}).get("bootID") == boot_id:
            address = next(a["address"] for a in each["status"]["addresses"] if a["type"] == "InternalIP")
            return Node(
                cluster, each["metadata"]["name"], address, f"hw-tests-{secrets.token_hex(3)}", options.image
            )
    # Who names a cluster or allows pods expects a node.
    give_up = (
        pytest.fail
        if options.kubeconfig or options.allow == "all" or "pods" in options.allow
        else pytest.skip
    )
    return give_up(
        "the board is no node of this cluster" if nodes else "no cluster answers: check --kubeconfig"
    )


@pytest.fixture(scope="session")
def pods(node, options):
    """The node, with a namespace for pods and the image pulled."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": node.namespace}}
    node.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(namespace))
    try:
        account = f"namespaces/{node.namespace}/serviceaccounts/default"
        eventually(
            lambda: node.cluster.get(account), "the namespace has its account", seconds=options.patience
        )
        assert node.run_pod("first", "echo hello") == "hello"
        yield node
    finally:
        node.cluster.kubectl("delete", "namespace", node.namespace)


@pytest.fixture(scope="session")
def web(pods):
    """A web server in a pod; the seconds it took to answer."""
    start = time.monotonic()
    pods.start_web()
    return time.monotonic() - start
