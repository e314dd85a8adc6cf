"""Runs the unit tests with the interpreter and the libraries of the armhf package, under qemu-user.

This finds code that assumes 64 bits for a pointer, a `long`, a time_t or the size of a sequence. The
C library is that of Debian 13, whose own programs have a wider time_t than the package's interpreter.
"""

import os
import shutil
import subprocess

import pytest

from tests.support.machines.emulated_packages import INTERPRETER, build_package, emulated_python
from tests.support.machines.images import run
from tests.support.paths import REPO_ROOT
from tools.deb import runtime
from tools.lock import read_pins

pytestmark = pytest.mark.timeout(6 * 3600)
TEST_LIBRARIES = {
    *("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "execnet", "iniconfig", "packaging"),
    *("pluggy", "pygments", "hypothesis", "sortedcontainers", "dnslib", "typing-extensions"),
}
HOST_ONLY = (
    "tests/unit/tooling",
    # These need compiled libraries that the package lacks, such as grpcio and RE2.
    "tests/unit/agent/kubelet/plugins/test_dra_manager.py",
    "tests/unit/apiserver/test_fuzz_requests.py",
    "tests/unit/lib/regex/test_search.py",
    "tests/unit/apiserver/streams/test_python_client.py",
    "tests/unit/lib/net/test_grpc.py",
)
NEEDS_TCP_INFO = (
    "tests/unit/apiserver/test_connections.py"
    "::test_disconnecting_unauthenticated_clients_with_large_headers_does_not_interrupt_a_slow_upload"
)
"""qemu-user returns only the first four bytes of that socket option."""
NEED_SOCK_DIAG = (
    (
        "tests/unit/agent/app/test_websocket_forwarder.py"
        "::test_user_with_many_connections_and_addresses_displaces_only_its_own"
    ),
    "tests/unit/agent/app/test_websocket_forwarder.py::test_only_the_user_of_the_agent_sends_the_current_proof",
)
"""qemu-user refuses to open a socket of that netlink family."""
SECONDS_PER_TEST = 1800
RUN_PYTEST = """
import ctypes, pytest, yarl
ctypes.CDLL("libm.so.6").fesetenv(ctypes.c_void_p(-1))
raise SystemExit(pytest.main())
"""
"""Restores the default floating-point mode (FE_DFL_ENV), without which Hypothesis generates no floats.

yarl's wheel for armhf makes the process round numbers below about 2e-308 to zero.
"""
PARTS = os.environ.get("TESTS", "").split() or sorted(
    name
    for path in (REPO_ROOT / "tests/unit").iterdir()
    if any(path.rglob("test_*.py")) or path.match("test_*.py")
    if (name := str(path.relative_to(REPO_ROOT))) not in HOST_ONLY
)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """Return a copy of the checkout with bytecode, because compiling under emulation is slow."""
    folder = tmp_path_factory.mktemp("checkout")
    files = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=REPO_ROOT)
    for name in files.split("\0"):
        if (REPO_ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPO_ROOT / name, folder / name)
    run(runtime.native_python(), "-I", "-m", "compileall", "-q", folder / "edgekube")
    return folder


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Return the command of the package's interpreter, to which the test libraries were added."""
    folder = tmp_path_factory.mktemp("armhf")
    command = emulated_python(build_package("armhf", folder), folder, release="trixie")
    native = runtime.native_python()
    libraries = folder / "libraries"
    pins = [pin for pin in read_pins(REPO_ROOT / "requirements/test.txt") if pin.name in TEST_LIBRARIES]
    runtime.install_wheels(pins, libraries, architecture=runtime.ARCHITECTURES["armhf"], python=native)
    run(native, "-I", "-m", "compileall", "-q", libraries)
    with (folder / f"{INTERPRETER}._pth").open("a") as search_path:
        search_path.write(f"{libraries}\n")
    assert run(*command, "-c", "import sys; print(sys.maxsize)").strip() == str(2**31 - 1)
    return command


@pytest.mark.parametrize("part", PARTS)
def test_unit_tests_pass_on_armhf(python, checkout, part, monkeypatch, tmp_path):
    monkeypatch.setenv("EMULATION_SLOWDOWN", "15")
    options = ["-q", f"--timeout={SECONDS_PER_TEST}"]
    options += (f"--deselect={each}" for each in (NEEDS_TCP_INFO, *NEED_SOCK_DIAG))
    # Some tests leave files with dates after 2038, which a later 32-bit pytest would fail to clean up.
    options.append(f"--basetemp={tmp_path}")
    options += (f"--ignore={each}" for each in HOST_ONLY)
    assert (
        subprocess.run([*python, "-c", RUN_PYTEST, *options, part], cwd=checkout, check=False).returncode == 0
    )
