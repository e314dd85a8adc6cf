"""Compares the CPU time and the memory of the API server with those of kube-apiserver and etcd.

Each run starts one server on the loopback interface and sends it the same requests over TLS. The results are
totals for all server processes, including etcd. edgekube's process also runs the controllers and the
scheduler, which the column for Kubernetes does not include. The previous commit is measured on etcd.

A second, new server gets 50 large CRDs with one object each, and Argo CD's application controller. That
controller downloads the OpenAPI document, and lists and watches every resource. It deploys nothing, because
Argo CD's other components do not run. The rows with RSS count only the main process of the server.

The machine must be idle. Other work increases the CPU time of Python much more than that of Go, so it also
changes the ratios.

  make bench BENCH=api_server
"""

import asyncio
import os
import re
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgspec
import psutil
import uvloop

from tests.benchmarks import api_workloads, method
from tests.support import argo_cd, conda_forge, large_crds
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
CRD_COUNT = 50
START_SECONDS = 120
SETTLE_SECONDS = 35
"""The wait before memory is measured. edgekube returns free pages to the kernel every 30 seconds."""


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

    def record_server_memory(self, row, *, field="VmRSS"):
        status = Path(f"/proc/{self._pids[-1]}/status").read_text()
        self.results[f"{row} (RSS MiB)"] = int(re.search(rf"{field}:\s*(\d+)", status)[1]) / 1024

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
    # After a change, the first watch cannot reuse anything that was encoded for the lists.
    label = {"metadata": {"labels": {"changed": "true"}}}
    await meter.prepare(
        [Request("PATCH", f"{RUNNING_PODS}/r{i:05}", label, MERGE_PATCH) for i in indexes], clients=16
    )
    # This also verifies that no controller has deleted any of the pods, whose nodes do not exist.
    watch = Request("GET", f"{RUNNING_PODS}?watch=true&resourceVersion=0&timeoutSeconds=30", accept=PROTOBUF)
    for occasion in ("first time", "repeated"):
        async with (
            meter.measuring(f"Start a watch of {description} as protobuf, {occasion}", 1),
            meter.open(watch) as response,
        ):
            for _ in indexes:
                await response.content.readexactly(int.from_bytes(await response.content.readexactly(4)))


async def measure_requests(meter, _folder, _port):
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


def collection_of(obj):
    root = "/api/v1" if obj["apiVersion"] == "v1" else f"/apis/{obj['apiVersion']}"
    if namespace := obj["metadata"].get("namespace"):
        root += f"/namespaces/{namespace}"
    return f"{root}/{obj['kind'].lower()}s"


async def apply(meter, objects):
    """Apply objects as Helm does. Wait for the kinds that are not served yet."""
    for obj in objects:
        async with asyncio.timeout(START_SECONDS):
            while not await succeeds(meter, Request("GET", f"{collection_of(obj)}?limit=1")):
                await asyncio.sleep(0.2)
            path = f"{collection_of(obj)}/{obj['metadata']['name']}?fieldManager=benchmark"
            await meter.send([Request("PATCH", path, obj, APPLY_PATCH)])


async def download_openapi_v3(meter):
    async with meter.open(Request("GET", "/openapi/v3")) as response:
        documents = msgspec.json.decode(await response.read())["paths"].values()
    await meter.send([Request("GET", each["serverRelativeURL"], encoding="gzip") for each in documents])


@asynccontextmanager
async def application_controller(folder, port):
    """Run Argo CD's controller, and enter the block when it has listed all resources."""
    cluster = {"server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}
    context = {"cluster": "local", "user": "admin", "namespace": argo_cd.NAMESPACE}
    kubeconfig = {
        "clusters": [{"name": "local", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": TOKEN}}],
        "contexts": [{"name": "local", "context": context}],
        "current-context": "local",
    }
    (folder / "kubeconfig").write_bytes(msgspec.json.encode(kubeconfig))
    environment = {
        "ARGOCD_BINARY_NAME": "argocd-application-controller",
        "ARGOCD_FAKE_IN_CLUSTER": "true",
        "KUBECONFIG": folder / "kubeconfig",
        "HOME": folder,
    }
    absent = [f"--{name}=127.0.0.1:{free_port()}" for name in ("redis", "repo-server", "commit-server")]
    command = [argo_cd.program(), *absent, f"--metrics-port={free_port()}"]
    with running(command, folder, environment=environment) as process:
        async with asyncio.timeout(START_SECONDS):
            while "Cluster successfully synced" not in (folder / "log").read_text():
                assert process.poll() is None, "Argo CD exited"
                await asyncio.sleep(0.5)
        yield
        assert process.poll() is None, "Argo CD exited"


async def measure_operators(meter, folder, port):
    await asyncio.sleep(2)
    meter.record_server_memory("Server without operators")
    async with meter.measuring("Install a large CRD and one object", CRD_COUNT):
        await apply(meter, map(large_crds.definition, range(CRD_COUNT)))
        await apply(meter, map(large_crds.custom_resource, range(CRD_COUNT)))
    await apply(meter, [*argo_cd.definitions(), *argo_cd.settings(), api_workloads.argo_cd_application()])
    description = f"with Argo CD and {CRD_COUNT} large CRDs"
    async with (
        meter.measuring(f"Serve OpenAPI, the start of Argo CD and {SETTLE_SECONDS} more seconds", 1),
        application_controller(folder, port),
    ):
        await download_openapi_v3(meter)
        await asyncio.sleep(SETTLE_SECONDS)
        meter.record_server_memory(f"Server {description}")
        meter.record_server_memory(f"Server {description}, peak", field="VmHWM")
        meter.record_memory(f"Memory {description}")


async def measure(workload, folder, *, port, pids):
    async with aiohttp.ClientSession(
        f"https://127.0.0.1:{port}",
        connector=aiohttp.TCPConnector(ssl=False),
        headers={"Authorization": f"Bearer {TOKEN}"},
        auto_decompress=False,
    ) as session:
        meter = Meter(session, pids)
        await wait_until_ready(meter, pids)
        await workload(meter, folder, port)
        return meter.results


async def succeeds(meter, request):
    try:
        await meter.send([request])
    except aiohttp.ClientError:
        return False
    return True


async def wait_until_ready(meter, pids):
    async with asyncio.timeout(START_SECONDS):
        while not await succeeds(meter, Request("GET", "/readyz")):
            assert psutil.STATUS_ZOMBIE not in {psutil.Process(pid).status() for pid in pids}, (
                "a server exited"
            )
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


@contextmanager
def running(command, folder, *, environment=None):
    with (
        (folder / "log").open("a") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=environment, start_new_session=True) as process,
    ):
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run(commands):
    """Measure the server whose programs the function `commands` returns. The API server is the last one."""
    argo_cd.program()  # The download must not be part of a measurement.
    return run_workload(commands, measure_requests) | run_workload(commands, measure_operators)


def run_workload(commands, workload):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        (folder / "tokens").write_text(f'{TOKEN},admin,1,"system:masters"\n')
        port = free_port()
        pids = [stack.enter_context(running(command, folder)).pid for command in commands(folder, port)]
        try:
            return uvloop.run(measure(workload, folder, port=port, pids=pids))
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
