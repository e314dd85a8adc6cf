"""Define the command-line options and fixtures of the hardware tests.

A test that does more than read from the board must declare that with `@pytest.mark.needs(...)`.
"""

import getpass
import json
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from .board import BOOT_ID, LOCAL, Board, eventually, power_command
from .node import Cluster, Node
from .report import Report

PERMISSIONS = {
    "write": "write a 64 MB file in /var/tmp (together with load, repeatedly for a minute)",
    "load": "keep all processors busy",
    "pods": "run pods in a dedicated namespace",
    "reboot": "reboot, or cut the power if --power-off is given",
    "crash": "crash the kernel (if the watchdog fails, you must power-cycle the board)",
}
# Measure the idle board first, and run the tests that could make it unreachable last.
ORDER = ("test_system", "test_footprint", "test_storage", "test_load", "test_pods", "test_restarts")
SUDO_PASSWORD = pytest.StashKey[str]()
REPORT = pytest.StashKey[Report]()


def pytest_addoption(parser):
    add = parser.getgroup("boards").addoption
    allowed = "; ".join(f"{name}: {text}" for name, text in PERMISSIONS.items())
    add(
        "--board",
        action="append",
        default=[],
        metavar="USER@HOST",
        help=f"a board to test, or '{LOCAL}' for this machine (can be repeated)",
    )
    add(
        "--allow",
        default="",
        metavar="LIST",
        help=f"what tests may do besides reading, as a comma-separated list or 'all'. {allowed}",
    )
    add("--ssh-config", metavar="FILE", help="an SSH configuration file to use instead of ~/.ssh/config")
    add("--ask-sudo-password", action="store_true", help="ask once for the sudo password of the boards")
    add("--sudo-password-file", type=Path, metavar="FILE", help="read the sudo password from a file instead")
    add(
        "--kubeconfig",
        default="",
        metavar="FILE",
        help="the kubeconfig of the boards' cluster (default: the same as kubectl)",
    )
    add("--image", default="busybox:stable", help="an image with busybox that the boards have or can pull")
    add(
        "--power-off",
        metavar="COMMAND",
        help="a command that turns off the power of {host}, such as through a smart plug or a PoE port",
    )
    add("--power-on", metavar="COMMAND", help="a command that turns the power on again")
    add(
        "--sample-seconds",
        type=int,
        default=60,
        metavar="N",
        help="how long to measure the idle board and to apply load",
    )
    add(
        "--idle-pods",
        type=int,
        default=10,
        metavar="N",
        help="how many pods run while the idle board is measured, if --allow includes pods",
    )
    add(
        "--timeout-seconds",
        type=float,
        default=300,
        metavar="SECONDS",
        help="the timeout for a boot or a pod",
    )
    add("--report", type=Path, metavar="FILE", help="also write the report to this file")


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
    return (
        getpass.getpass("Press Enter if sudo needs no password.\nsudo password: ")
        if config.option.ask_sudo_password
        else ""
    )


def pytest_configure(config):
    if unknown := permissions(config) - PERMISSIONS.keys():
        raise pytest.UsageError(
            f"--allow {','.join(unknown)}: the value must be 'all' or a list from {','.join(PERMISSIONS)}"
        )
    if bool(config.option.power_off) != bool(config.option.power_on):
        raise pytest.UsageError("--power-off and --power-on must be used together")
    config.stash[SUDO_PASSWORD] = read_sudo_password(config)
    config.addinivalue_line(
        "markers", "needs(*permissions): run the test only if --allow grants these permissions"
    )
    if config.option.report:
        # A longer traceback shows the values of variables, which include the sudo password.
        vars(config.option).update(tbstyle="short", showlocals=False, fulltrace=False)
    config.stash[REPORT] = Report(
        config.option.report, heading=describe_run(config), private=private_texts(config)
    )
    config.pluginmanager.register(config.stash[REPORT])
    # Delete the test pods and finish the report if the terminal closes, as after Ctrl-C.
    for name in {"SIGTERM", "SIGHUP"}.intersection(dir(signal)):
        if signal.getsignal(getattr(signal, name)) == signal.SIG_DFL:
            signal.signal(getattr(signal, name), signal.default_int_handler)


def describe_run(config):
    command = ["git", "-C", config.rootpath, "describe", "--always", "--dirty"]
    commit = (
        shutil.which("git") and subprocess.run(command, capture_output=True, text=True, check=False).stdout
    )
    place = "on the board itself" if LOCAL in config.option.board else "over SSH"
    date = time.strftime("%Y-%m-%d")
    return (
        f"Hardware tests of commit {(commit or 'unknown').strip()}, run {place} on {date} "
        f"with --allow={config.option.allow or '(nothing)'}."
    )


def private_texts(config):
    """Return the option values that identify the owner or may contain a password."""
    options = config.option
    boards = [each for each in options.board if each != LOCAL]
    hosts = [each.rpartition("@")[2] for each in boards]
    commands = [
        power_command(each, host)
        for each in (options.power_off, options.power_on)
        if each
        for host in (*hosts, LOCAL)
    ]
    return [*commands, *boards, *hosts, str(Path.home()).rstrip("/")]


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
            item.add_marker(pytest.mark.timeout(0))  # --timeout-seconds limits each wait.


@pytest.fixture(scope="session")
def options(pytestconfig):
    return pytestconfig.option


@pytest.fixture
def note(record_property):
    """Return a function that adds a measurement to the test's row in the report."""
    return lambda text: record_property("measured", text)


@pytest.fixture(scope="session")
def board(request, options):
    ssh_options = ["-F", options.ssh_config] if options.ssh_config else []
    with tempfile.TemporaryDirectory() as folder:
        if sys.platform != "win32":
            # Share one SSH connection, because every login writes to the SD card.
            ssh_options += ["-oControlMaster=auto", f"-oControlPath={folder}/ssh", "-oControlPersist=120"]
        connection = Board(
            request.param, tuple(ssh_options), options.timeout_seconds, request.config.stash[SUDO_PASSWORD]
        )
        connection.run("true")
        connection.check_sudo_password()
        yield connection
        request.config.stash[REPORT].results_of(request.param).details["Support bundle"] = (
            connection.support_bundle()
        )
        connection.disconnect()


@pytest.fixture(scope="session")
def disk(board):
    """Return the name of the block device that contains the root file system."""
    return board.root_disk or pytest.skip("the root file system is not on a block device")


@pytest.fixture(scope="session")
def node(board, options):
    """Find the board's Node by boot ID, because names and machine IDs may not be unique."""
    cluster = Cluster(options.kubeconfig, options.timeout_seconds)
    boot_id = board.read(BOOT_ID)
    nodes = cluster.get("nodes")
    for each in nodes.get("items", ()):
        if each.get("status", {}).get("nodeInfo", {}).get("bootID") == boot_id:
            address = next(a["address"] for a in each["status"]["addresses"] if a["type"] == "InternalIP")
            return Node(
                cluster, each["metadata"]["name"], address, f"hw-tests-{secrets.token_hex(3)}", options.image
            )
    # A user who passes a kubeconfig or allows pods expects the board to be a node.
    give_up = (
        pytest.fail
        if options.kubeconfig or options.allow == "all" or "pods" in options.allow
        else pytest.skip
    )
    return give_up(
        "the board is not a node of this cluster" if nodes else "cannot reach the cluster. Check --kubeconfig"
    )


@pytest.fixture(scope="session")
def pods(node, options):
    """Return the board's Node after creating a test namespace and pulling the image."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": node.namespace}}
    node.cluster.kubectl("apply", "-f", "-", stdin=json.dumps(namespace))
    try:
        account = f"namespaces/{node.namespace}/serviceaccounts/default"
        eventually(
            lambda: node.cluster.get(account),
            "the namespace has its default ServiceAccount",
            seconds=options.timeout_seconds,
        )
        assert node.run_pod("first", "echo hello") == "hello"
        yield node
    finally:
        node.cluster.kubectl("delete", "namespace", node.namespace)


@pytest.fixture(scope="module")
def idle_pods(request, board, options):
    """Start idle pods if that is allowed, and yield the seconds that each took to start."""
    if "pods" not in permissions(request.config):
        yield []
        return
    node = request.getfixturevalue("pods")
    names = [f"idle-{number}" for number in range(options.idle_pods)]
    yield [node.time_pod_start(name) for name in names]
    for name in names:
        node.cluster.kubectl("-n", node.namespace, "delete", "pod", name)


@pytest.fixture(scope="session")
def web(pods):
    """Start a web server pod, and return the seconds until its first response."""
    start = time.monotonic()
    pods.start_web()
    return time.monotonic() - start
