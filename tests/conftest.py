"""Shared pytest configuration and fixtures, such as an in-process API server and a network namespace."""

import asyncio
import contextlib
import functools
import gc
import itertools
import os
import random
import re
import shlex
import sys
import uuid
from collections.abc import Generator, Iterator
from importlib.metadata import entry_points
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from pytest_asyncio import is_async_test

from edgekube.api.schema import Schemas
from edgekube.apiserver.cache import fanout, watch_cache
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.typed import Client
from edgekube.host.network import netns
from edgekube.lab.disk import Disk
from edgekube.lib import time_budget
from edgekube.lib.libc import libc

# pytest only explains failed assertions in helper modules that are registered before they are imported.
pytest.register_assert_rewrite("tests.support")

from tests.support import cluster_logs, isolation  # noqa: E402
from tests.support.apiserver.bootstrapped_store import CONTROLLER_MANAGER, bootstrapped_store  # noqa: E402
from tests.support.steady_loop import CHECKS_PER_SLICE, SteadyLoop  # noqa: E402
from tests.support.tasks import running  # noqa: E402

# By default, every machine generates the same few examples. `make system-test SUITE=edge_cases/fuzz` searches
# for new ones. A test that sets max_examples itself gets no additional examples in that suite.
NO_TIME_LIMITS = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("repeatable", NO_TIME_LIMITS, derandomize=True, max_examples=40)
settings.register_profile("search", NO_TIME_LIMITS, max_examples=1000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "repeatable"))
if settings().derandomize:
    # Hypothesis also draws literals from the modules that happen to be loaded, and has no setting to disable
    # that.
    providers._get_local_constants = providers.Constants

UNIT_TESTS = Path(__file__).resolve().with_name("unit")
SYSTEM_TESTS = UNIT_TESTS.with_name("system")
WRITES = frozenset({"create", "update", "patch", "delete", "deletecollection"})


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(cluster_logs.CHECK)
    if not is_worker(config):
        make_tun_device_usable()


def is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


def make_tun_device_usable() -> None:
    """Give /dev/net/tun Debian's default mode on a machine without udev, because wireguard-go needs it."""
    device = Path("/dev/net/tun")
    if os.geteuid() == 0 and device.exists() and not Path("/run/udev/control").exists():
        # The file can be read-only in a container. The tests that need it then report the remedy.
        with contextlib.suppress(OSError):
            device.chmod(0o666)


def can_isolate(config: pytest.Config) -> bool:
    """Return whether root runs the tests, and the command line selects no long suite.

    The long suites stay on the host, because they download packages and boot machines.
    """
    paths = [(config.invocation_params.dir / argument).resolve() for argument in config.args]
    suites = {"system", *(folder.name for folder in SYSTEM_TESTS.glob("*"))}
    return (
        os.geteuid() == 0
        and not any(path.is_relative_to(SYSTEM_TESTS) for path in paths)
        and suites.isdisjoint(re.findall(r"(?<!not )\b\w+", config.getoption("markexpr")))
    )


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config, specs) -> None:
    """Start each worker in its own namespaces."""
    if can_isolate(config):
        for spec in specs:
            spec.python = shlex.join([*isolation.COMMAND_PREFIX, sys.executable])


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> None:
    """Move a run without workers into its own namespaces, unless it has only unit tests."""
    uses_host = any(not item.path.resolve().is_relative_to(UNIT_TESTS) for item in session.items)
    if uses_host and not is_worker(session.config) and can_isolate(session.config):
        isolation.enter()


def pytest_sessionstart() -> None:
    # Test collection creates only long-lived objects, so garbage collection would only slow it down.
    gc.disable()
    # Without this call, a request for the current event loop would create a loop that is never closed.
    asyncio.set_event_loop(None)


def pytest_asyncio_loop_factories() -> dict[str, type[SteadyLoop]]:
    return {"steady": SteadyLoop}


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run an async test in virtual time if it has the `looptime` marker."""
    if not (is_async_test(pyfuncitem) and pyfuncitem.get_closest_marker("looptime")):
        return (yield)
    with asyncio.get_event_loop().virtual_time():
        return (yield)


def pytest_collection_finish() -> None:
    """Enable garbage collection again, and exclude the collected modules and tests from it."""
    gc.freeze()
    # Most tests stay below this threshold, so their objects are scanned only once, when the test has ended.
    gc.set_threshold(50_000)
    gc.enable()


def pytest_runtest_logfinish() -> None:
    """Free the objects of a test before they move to an older generation."""
    gc.collect(0)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give a test the same cluster IPs, node ports and jitter in every run."""
    if settings().derandomize and not item.get_closest_marker("e2e"):
        random.seed(item.nodeid)


@pytest.fixture(scope="session", autouse=True)
def deterministic_time_budget() -> Iterator[None]:
    """Make a time slice last for a fixed number of checks, so that machine load cannot reorder tasks."""
    clock = itertools.count(step=time_budget.SLICE_NANOSECONDS // CHECKS_PER_SLICE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_budget, "perf_counter_ns", clock.__next__)
        # The pause after a delivery to watchers also depends on the measured time.
        patch.setattr(watch_cache, "WatcherQueue", lambda: fanout.WatcherQueue(lambda: 0.0))
        yield


@pytest.fixture(scope="session", autouse=True)
def temporary_files_in_memory(request, tmp_path_factory) -> None:
    """Give each isolated worker its own tmpfs. Debian 13 keeps all of /tmp in memory anyway.

    On a shared disk, one worker's sync waits for the writes of all others, long enough for leases to expire.
    """
    if is_worker(request.config) and can_isolate(request.config):
        folder = tmp_path_factory.getbasetemp()
        assert libc().mount(b"tests", bytes(folder), b"tmpfs", 0, b"mode=700,size=16g") == 0


@pytest.fixture(scope="session", autouse=True)
def no_fsync_on_the_host_disk(tmp_path_factory, temporary_files_in_memory) -> Iterator[None]:
    """Skip the `os.fsync` calls of the test process for the disk that holds the temporary directories.

    That disk never loses power, and each call would also wait for the writes of the other workers. Files on
    simulated disks are still synced, and so are the files of servers and agents that run as processes.
    """
    host_device = tmp_path_factory.getbasetemp().stat().st_dev
    real_fsync = os.fsync

    def fsync(descriptor) -> None:
        if os.fstat(descriptor).st_dev != host_device:
            real_fsync(descriptor)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", fsync)
        yield


@pytest.fixture(scope="session", autouse=True)
def followed_cluster_logs(tmp_path_factory) -> None:
    cluster_logs.CHECK.follow_clusters(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="session", autouse=True)
def cached_entry_points() -> Iterator[None]:
    """Search for plugins only once. Each search reads the metadata of all installed packages."""
    cached = functools.cache(entry_points)
    with pytest.MonkeyPatch.context() as patch:
        for module in ("apiserver.store.open", "server.cloud.open", "server.scheduler.plugins"):
            patch.setattr(f"edgekube.{module}.entry_points", cached)
        yield


class RecordingTransport:
    """A transport wrapper that records each write request in `writes`."""

    def __init__(self, transport, writes=None):
        self.transport = transport
        self.writes = [] if writes is None else writes

    async def do(self, call):
        if call.verb in WRITES:
            self.writes.append((call.verb, call.resource.plural, call.name or "", call.subresource))
        return await self.transport.do(call)

    def watch(self, call):
        return self.transport.watch(call)


@pytest.fixture(scope="session")
def schemas() -> Schemas:
    return Schemas.load()


@pytest.fixture
def namespace() -> Iterator[Path]:
    """Run the test in a new network namespace that stands in for the node's."""
    path = Path(f"/run/netns/ekt-{uuid.uuid4().hex[:8]}")
    netns.create(path)
    with Path("/proc/thread-self/ns/net").open("rb") as home:
        netns.enter(path)
        try:
            yield path
        finally:
            netns.enter(Path(f"/proc/self/fd/{home.fileno()}"))
            # The kernel deletes a whole namespace much faster than its interfaces one by one.
            for each in path.parent.glob(f"{path.name}*"):
                netns.remove(each)


@pytest.fixture
def simulated_disk(tmp_path) -> Iterator[Disk]:
    """Yield a mounted disk on which `edgekube.lab.power.cut_power` loses unsynced data. It needs root."""
    disk = Disk(image=tmp_path / "disk.img", folder=tmp_path / "disk", size_bytes=256 << 20)
    disk.mount()
    yield disk
    disk.delete()


@pytest.fixture
def api_store(schemas, api_config) -> MemoryStore:
    """Return the store that `api_server` uses."""
    return bootstrapped_store(schemas, api_config.service_cidr)


@pytest.fixture
def api_config() -> ApiServerConfig:
    """Return the configuration of `api_server`. A test can parametrize this fixture."""
    return ApiServerConfig()


@pytest.fixture
def summaries() -> dict[str, bytes]:
    """Return the stats summaries that nodes have reported, by node name."""
    return {}


@pytest.fixture
async def api_server(schemas, api_config, api_store, summaries):
    """Yield a running API server that has the default namespaces."""
    server = ApiServer(api_store, schemas, api_config, summaries=summaries.get)
    async with running(server.run()):
        await asyncio.wait_for(server.ready.wait(), 10)
        yield server


@pytest.fixture
def api_transport(api_server):
    return RecordingTransport(api_server.local(CONTROLLER_MANAGER))


@pytest.fixture
def api_client(api_transport) -> Client:
    """Return a client of the in-process API server. `api_transport.writes` lists its writes."""
    return Client(api_transport)
