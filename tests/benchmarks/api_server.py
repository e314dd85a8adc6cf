"""Compares the CPU time of API requests with that of kube-apiserver and etcd.

Each run starts one server on the loopback interface and sends it the same requests over TLS. The results are
totals for all server processes, including etcd. edgekube's process also runs the controllers and the
scheduler, which the column for Kubernetes does not include. The previous commit is measured on etcd.

The machine must be idle. Other work increases the CPU time of Python much more than that of Go, so it also
changes the ratios.

  make bench BENCH=api_server
"""

import asyncio
import os
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec
import psutil
import uvloop

from tests.benchmarks import api_workloads, method
from tests.support import conda_forge
from tests.support.ports import free_port
from tests.system.kubernetes.validation.kube_apiserver import PACKAGE

ETCD_PACKAGE = "etcd==3.4.16"
TOKEN = "benchmark"
JSON = "application/json"
PROTOBUF = "application/vnd.kubernetes.protobuf"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
MERGE_PATCH = "application/merge-patch+json"
APPLY_PATCH = "application/apply-patch+yaml"
CONFIG_MAPS = "/api/v1/namespaces/pending/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/pending/deployments"
PENDING_PODS = "/api/v1/namespaces/pending/pods"
RUNNING_PODS = "/api/v1/namespaces/running/pods"
PENDING_COUNT = 2000
RUNNING_COUNT = 500
CONFIG_MAP_COUNT = 400
GET_COUNT = 1000
DEPLOYMENT_COUNT = 50
LIST_REPETITIONS = 4
START_SECONDS = 120


class Request(NamedTuple):
    method: str
    path: str
    body: Any = None
    content_type: str = JSON
    accept: str = JSON
    encoding: str = "identity"


class Meter:
    """Sends requests to a server, and records what they cost its processes."""

    def __init__(self, session, pids):
        self.results = {}
        self._session = session
        self._pids = pids

    @asynccontextmanager
    async def open(self, request):
        headers = {
            "Content-Type": request.content_type,
            "Accept": request.accept,
            "Accept-Encoding": request.encoding,
        }
        body = None if request.body is None else msgspec.json.encode(request.body)
        async with self._session.request(
            request.method, request.path, data=body, headers=headers
        ) as response:
            response.raise_for_status()
            yield response

    async def send(self, requests, *, clients=1):
        pending = iter(requests)

        async def client():
            for request in pending:
                async with self.open(request) as response:
                    await response.read()

        await asyncio.gather(*(client() for _ in range(clients)))

    async def prepare(self, requests, *, clients=1):
        """Send requests without measuring them, and let the server finish the work that they cause."""
        await self.send(requests, clients=clients)
        await asyncio.sleep(1.5)

    async def measure(self, row, requests, *, clients=1):
        async with self.measuring(row, len(requests)):
            await self.send(requests, clients=clients)
            if any(request.method != "GET" for request in requests):
                # Watch caches and controllers process a write after the response.
                await asyncio.sleep(0.5)

    @asynccontextmanager
    async def measuring(self, row, count):
        # These are the IDs that clock_getcpuclockid(3) returns. The times in /proc have steps of 10 ms.
        clocks = [~process.pid << 3 | 2 for process in self._processes()]
        before = sum(map(time.clock_gettime, clocks))
        yield
        self.results[f"{row} (CPU ms)"] = (sum(map(time.clock_gettime, clocks)) - before) / count * 1000

    def record_memory(self, row):
        pss = sum(process.memory_full_info().pss for process in self._processes())
        self.results[f"{row} (PSS MiB)"] = pss / (1 << 20)

    def _processes(self):
        roots = [psutil.Process(pid) for pid in self._pids]
        return [each for root in roots for each in (root, *root.children(recursive=True))]


async def measure_objects(meter):
    creates = [Request("POST", CONFIG_MAPS, api_workloads.config_map(i)) for i in range(CONFIG_MAP_COUNT)]
    await meter.measure("Create a ConfigMap, 1 client", creates)
    creates = [Request("POST", PENDING_PODS, api_workloads.pending_pod(i)) for i in range(PENDING_COUNT)]
    await meter.measure("Create a Pod, 16 clients", creates, clients=16)

    mixed = [Request("GET", f"{PENDING_PODS}/p{i}") for i in range(GET_COUNT)]
    for i in range(0, GET_COUNT, 20):
        mixed[i] = Request("PATCH", f"{CONFIG_MAPS}/c{i // 20}", {"data": {"n": "1"}}, MERGE_PATCH)
    await meter.measure("Get a Pod, mixed with 5% writes, 16 clients", mixed, clients=16)
    gets = [Request("GET", f"{PENDING_PODS}/p{i}", accept=PROTOBUF) for i in range(GET_COUNT)]
    await meter.measure("Get a Pod as protobuf, 16 clients", gets, clients=16)

    applies = [
        Request(
            "PATCH", f"{DEPLOYMENTS}/d{i}?fieldManager=benchmark", api_workloads.deployment(i), APPLY_PATCH
        )
        for i in range(DEPLOYMENT_COUNT)
    ]
    await meter.prepare(applies, clients=4)
    await meter.measure("Apply an unchanged Deployment, 4 clients", applies * 4, clients=4)


async def measure_lists(meter, pods, description):
    # Informers list like this. Both servers then respond from their watch cache.
    request = Request("GET", f"{pods}?resourceVersion=0")
    in_protobuf = request._replace(accept=PROTOBUF)
    await meter.measure(f"List {description} as protobuf, first time", [in_protobuf])
    for form, each in (
        ("protobuf, repeated", in_protobuf),
        ("protobuf with gzip, repeated", in_protobuf._replace(encoding="gzip")),
        ("JSON", request),
        ("a table", request._replace(accept=TABLE)),
    ):
        await meter.measure(f"List {description} as {form}", [each] * LIST_REPETITIONS)


async def measure_running_pods(meter):
    indexes = range(RUNNING_COUNT)
    await meter.send([Request("POST", RUNNING_PODS, api_workloads.replica(i)) for i in indexes], clients=16)
    reports = [
        Request(
            "PATCH",
            f"{RUNNING_PODS}/r{i:05}/status?fieldManager=kubelet",
            {"status": api_workloads.running_status(i)},
            MERGE_PATCH,
        )
        for i in indexes
    ]
    await meter.prepare(reports, clients=16)
    description = f"{RUNNING_COUNT:,} running Pods"
    await measure_lists(meter, RUNNING_PODS, description)
    # This also verifies that no controller has deleted any of the pods, whose nodes do not exist.
    watch = Request("GET", f"{RUNNING_PODS}?watch=true&resourceVersion=0&timeoutSeconds=30", accept=PROTOBUF)
    async with (
        meter.measuring(f"Start a watch of {description} as protobuf", 1),
        meter.open(watch) as response,
    ):
        for _ in indexes:
            await response.content.readexactly(int.from_bytes(await response.content.readexactly(4)))


async def measure_all(port, pids):
    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{port}",
        connector=aiohttp.TCPConnector(ssl=False),
        headers={"Authorization": f"Bearer {TOKEN}"},
        auto_decompress=False,
    ) as session:
        meter = Meter(session, pids)
        await wait_until_ready(meter, pids)
        for name in ("pending", "running"):
            await meter.send([Request("POST", "/api/v1/namespaces", {"metadata": {"name": name}})])
            account = Request(
                "POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}}
            )
            # In edgekube, a controller may already have created the account.
            with suppress(aiohttp.ClientResponseError):
                await meter.send([account])
        await asyncio.sleep(2)
        meter.record_memory("Memory when empty")
        await measure_objects(meter)
        await measure_lists(meter, PENDING_PODS, f"{PENDING_COUNT:,} pending Pods")
        meter.record_memory("Memory with the pending Pods")
        await measure_running_pods(meter)
        meter.record_memory("Memory with all Pods")
        return meter.results


async def wait_until_ready(meter, pids):
    async with asyncio.timeout(START_SECONDS):
        while True:
            assert psutil.STATUS_ZOMBIE not in {psutil.Process(pid).status() for pid in pids}, (
                "a server exited"
            )
            with suppress(aiohttp.ClientError):
                return await meter.send([Request("GET", "/readyz")])
            await asyncio.sleep(0.2)


def openssl(arguments):
    subprocess.run(["openssl", *arguments.split()], check=True, capture_output=True)


def etcd(folder):
    """Return the address and the command of an etcd member. Its clients also use its key and certificate."""
    openssl(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=etcd "
        f"-addext subjectAltName=IP:127.0.0.1 -keyout {folder}/key -out {folder}/crt"
    )
    address = f"127.0.0.1:{free_port()}"
    return address, [
        conda_forge.install(ETCD_PACKAGE) / "bin/etcd",
        f"--data-dir={folder}/etcd",
        f"--listen-client-urls=https://{address}",
        f"--advertise-client-urls=https://{address}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        f"--cert-file={folder}/crt",
        f"--key-file={folder}/key",
    ]


def kubernetes(folder, port):
    address, etcd_command = etcd(folder)
    openssl(f"genrsa -out {folder}/account.key 2048")
    server = [
        conda_forge.install(PACKAGE) / "bin/kube-apiserver",
        f"--etcd-servers=https://{address}",
        f"--etcd-cafile={folder}/crt",
        f"--etcd-certfile={folder}/crt",
        f"--etcd-keyfile={folder}/key",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--cert-dir={folder}/tls",
        f"--token-auth-file={folder}/tokens",
        f"--service-account-key-file={folder}/account.key",
        f"--service-account-signing-key-file={folder}/account.key",
        "--service-account-issuer=https://kubernetes.default.svc",
        "--service-cluster-ip-range=10.43.0.0/16",
        "--authorization-mode=RBAC",
    ]
    return [etcd_command, server]


def edgekube_on_sqlite(folder, port):
    server = [
        *method.EDGEKUBE,
        "server",
        f"--data-dir={folder}/data",
        "--bind=127.0.0.1",
        "--advertise=127.0.0.1",
        f"--port={port}",
        f"--broker-port={free_port()}",
        f"--token-auth-file={folder}/tokens",
        "--disable=traefik",
        "--no-discovery",
    ]
    return [server]


def edgekube_on_etcd(folder, port):
    address, etcd_command = etcd(folder)
    (server,) = edgekube_on_sqlite(folder, port)
    store = f"etcd://{address}?cacert={folder}/crt&cert={folder}/crt&key={folder}/key"
    return [etcd_command, [*server, f"--store={store}"]]


def run(commands):
    """Measure the server whose programs the function `commands` returns."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        (folder / "tokens").write_text(f'{TOKEN},admin,1,"system:masters"\n')
        log = stack.enter_context((folder / "log").open("w"))
        port = free_port()
        pids = []
        for command in commands(folder, port):
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
            pids.append(stack.enter_context(process).pid)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        try:
            return uvloop.run(measure_all(port, pids))
        except Exception as error:
            error.add_note((folder / "log").read_text()[-4000:])
            raise


if __name__ == "__main__":
    method.compare(
        {
            "Kubernetes": partial(run, kubernetes),
            "edgekube on SQLite": partial(run, edgekube_on_sqlite),
            "edgekube on etcd": partial(run, edgekube_on_etcd),
        },
        previous=partial(run, edgekube_on_etcd),
        reference="Kubernetes",
    )
