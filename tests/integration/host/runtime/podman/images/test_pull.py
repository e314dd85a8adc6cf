"""Test resumable image pulls from Debian's docker-registry over an unreliable connection."""

import asyncio
import gzip
import hashlib
import json
import os
import signal
import subprocess
import tarfile
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, Mock
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from edgekube.agent.kubelet.images.manager import ImageUnavailable, NodeImages, UpdateRules
from edgekube.agent.kubelet.images.pull_records import PulledImages, PullLogin
from edgekube.agent.kubelet.images.pushed import PushedImages
from edgekube.api.edge.image_pins import ImagePin
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.base import (
    ContainerRuntimeError,
    ImageNotFound,
    ImagePullError,
    InvalidImage,
    NoMemoryForImage,
    PullTooLarge,
    RegistryCredentials,
)
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman.images import worker
from edgekube.host.runtime.podman.images.inventory import ImageInventory
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.images.pull import owner_of
from edgekube.host.runtime.podman.private_files.index import Index, locked_index, write_index
from edgekube.host.runtime.podman.runtime import PodmanRuntime
from edgekube.host.runtime.registry import blobs
from edgekube.host.runtime.registry.client import RegistryClient, RegistryRefusal, basic_authorization
from edgekube.host.runtime.registry.configuration import RegistryEndpoint
from edgekube.host.runtime.registry.lan import Lan
from edgekube.host.runtime.registry.layer_exchange import LayerExchange, tickets_of
from edgekube.lib import pki
from edgekube.lib.architecture import goarch
from edgekube.lib.oci.manifests import MANIFEST_TYPE, digest_of
from tests.support.layered_images import tar
from tests.support.runtime.machine import service_pid

pytestmark = pytest.mark.root
CREDENTIALS = RegistryCredentials("ann", "secret")
USERS = "ann:$2b$04$Kv8qpiQpCKDlyFxe7aHKKuoIZBFC3hP9sV8mbTIgzriD1FkEErACK\n"
CONFIGURATION = """\
version: 0.1
log: {{level: error}}
storage: {{filesystem: {{rootdirectory: {folder}}}}}
http: {{addr: "127.0.0.1:5000"}}
auth: {{htpasswd: {{realm: test, path: {folder}/users}}}}
"""
MANIFEST_TYPES = (
    "application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"
)
MB = 1 << 20
LAYER_BYTES = 12 * MB
NAME = "127.0.0.1:5001/big:1"
ZEROS_DIFF_ID = "sha256:404e9efc1ea370da90ba3d25ea50f2cb039c0a39e3a263efb4a39bd12fc9a8ac"
"""The digest of `layer_of_zeros` after decompression."""


@dataclass
class FlakyProxy:
    """A TCP proxy in front of the registry that drops connections.

    Each connection closes after `cut` bytes. All connections close once `total` bytes have been received.
    """

    cut: int = 1 << 40
    total: int = 1 << 40
    received: int = 0
    sent: bytes = b""
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    @asynccontextmanager
    async def up(self):
        server = await asyncio.start_server(self._proxy_connection, "127.0.0.1", 5001)
        try:
            yield self
        finally:
            server.close()
            for task in self.tasks:
                task.cancel()
            await asyncio.gather(*self.tasks, return_exceptions=True)

    async def _proxy_connection(self, reader, writer):
        self.tasks.add(asyncio.current_task())
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", 5000)
        request_task = asyncio.create_task(self._forward_requests(reader, upstream_writer))
        remaining = self.cut
        try:
            while self.received < self.total and (
                piece := await upstream_reader.read(min(remaining, 1 << 16))
            ):
                writer.write(piece)
                await writer.drain()
                self.received += len(piece)
                remaining -= len(piece)
        except OSError:
            pass
        finally:
            request_task.cancel()
            writer.close()
            upstream_writer.close()

    async def _forward_requests(self, reader, upstream_writer):
        with suppress(OSError):
            while piece := await reader.read(1 << 16):
                self.sent += piece
                upstream_writer.write(piece)


@pytest.fixture(scope="module")
def registry(machine, tmp_path_factory):
    """Run a registry in the machine's namespace, with an image that has one large layer."""
    folder = tmp_path_factory.mktemp("registry")
    (folder / "users").write_text(USERS)
    (folder / "config.yml").write_text(CONFIGURATION.format(folder=folder))
    process = subprocess.Popen([*machine.enter, "docker-registry", "serve", str(folder / "config.yml")])
    try:
        write_archive(folder / "big.tar", "localhost/big:1", files={"data": Random(1).randbytes(LAYER_BYTES)})
        machine.podman("load", "-i", str(folder / "big.tar"))
        for _ in range(50):
            with suppress(subprocess.CalledProcessError):
                machine.podman(
                    "push",
                    "--tls-verify=false",
                    "--creds",
                    "ann:secret",
                    "localhost/big:1",
                    "127.0.0.1:5000/big:1",
                )
                break
        machine.podman("rmi", "localhost/big:1")
        yield machine
    finally:
        os.kill(service_pid(process.pid), signal.SIGKILL)
        process.wait()


@pytest.fixture
def run_in_machine(registry, tmp_path):
    """Yield a function that runs a test in the machine's network namespace, where Podman runs."""

    def runtime(lan=None):
        return PodmanRuntime(
            registry.paths.socket,
            pulls=PullOptions(
                insecure=("127.0.0.1:5000", "127.0.0.1:5001"),
                downloads=tmp_path / "downloads",
                lan=lan,
                service=registry.service,
            ),
            storage=registry.paths.storage,
            data=registry.paths.data,
        )

    def run(test):
        run_inside(Path(f"/proc/{registry.pid1}/ns/net"), lambda: asyncio.run(test(runtime)))

    yield run
    registry.podman("rmi", "--all", "--force")


def cached_bytes(tmp_path):
    return sum(path.stat().st_size for path in (tmp_path / "downloads").iterdir())


def test_pull_over_unreliable_connection_downloads_image_only_once(run_in_machine, registry, tmp_path):
    async def test(runtime):
        async with FlakyProxy(cut=5 * MB).up() as proxy:
            image_id = await runtime().images.pull(NAME, CREDENTIALS)
            info = await runtime().images.inspect(NAME)
            proxy.sent = b""
            assert await runtime().images.pull(NAME, CREDENTIALS) == image_id
            assert await runtime().images.pull(info.digests[0], CREDENTIALS) == image_id
            assert b"HEAD /v2/big/manifests/1 " in proxy.sent
            assert b"GET /" not in proxy.sent
            with pytest.raises(ImagePullError, match="authentication required"):
                await runtime().images.pull(NAME)
        assert (info.id, info.names) == (image_id, (NAME,))
        assert LAYER_BYTES < proxy.received < LAYER_BYTES * 1.05

    run_in_machine(test)
    assert cached_bytes(tmp_path) == 0
    assert set(registry.podman("images", "--noheading", "--format", "{{.Repository}}").split()) == {
        "127.0.0.1:5001/big"
    }


@pytest.fixture
def files(tmp_path):
    """Return the paths of a node's certificate and key."""
    pair = pki.new_authority("board", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    files[0].write_bytes(pair.certificate)
    files[1].write_bytes(pair.key)
    return files


def test_three_nodes_that_share_an_unreliable_connection_download_an_image_layer_only_once(
    run_in_machine, files, tmp_path
):
    addresses = {"127.0.0.2", "127.0.0.3", "127.0.0.4"}
    exchanges = []

    async def pull(address):
        client = RegistryClient(
            RegistryEndpoint(host="127.0.0.1:5001", path="big", insecure=True), CREDENTIALS
        )
        exchanges.append(LayerExchange(Lan(lambda: address, lambda: addresses - {address}, *files), tmp_path))
        cache = blobs.BlobCache(tmp_path, [client], owner=address, exchange=exchanges[-1])
        async with client.request("manifests/1", {"Accept": MANIFEST_TYPES}) as reply:
            cache.add_manifest("big", manifest := await reply.read(MB))
        return sum(
            [len(piece) for digest in tickets_of("big", manifest) async for piece in cache.read(digest)]
        )

    async def test(_runtime):
        async with FlakyProxy(cut=5 * MB).up() as proxy:
            sizes = await asyncio.gather(*map(pull, addresses))
        for each in exchanges:
            each.server.clear()
        assert LAYER_BYTES < min(sizes) < proxy.received < LAYER_BYTES * 1.1

    run_in_machine(test)


def test_pulling_image_layers_from_another_node_still_requires_registry_credentials(run_in_machine, files):
    async def test(runtime):
        first = runtime(Lan(lambda: "127.0.0.2", lambda: ["127.0.0.3"], *files)).images
        second = runtime(Lan(lambda: "127.0.0.3", lambda: ["127.0.0.2"], *files)).images
        async with FlakyProxy().up() as proxy:
            image_id = await first.pull(NAME, CREDENTIALS)
            await first.remove(NAME)
            with pytest.raises(ImagePullError):
                await second.pull(NAME)
            assert await second.pull(NAME, CREDENTIALS) == image_id
        for board in (first, second):
            await board.remove_partial_downloads()
        assert LAYER_BYTES < proxy.received < LAYER_BYTES * 1.01

    run_in_machine(test)


def test_restarted_agent_resumes_partial_image_download(run_in_machine, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "MAX_ATTEMPTS", 2)

    async def test(runtime):
        async with FlakyProxy(total=8 * MB).up() as first:
            with pytest.raises(ImagePullError, match="are cached"):
                await runtime().images.pull(NAME, CREDENTIALS)
            with pytest.raises(ImageNotFound):
                await runtime().images.inspect(NAME)
            with pytest.raises(ImagePullError):  # No data arrives, and the cached data is kept.
                await runtime().images.pull(NAME, CREDENTIALS)
        assert cached_bytes(tmp_path) > 7 * MB
        async with FlakyProxy().up() as second:
            await runtime().images.pull(NAME, CREDENTIALS)
        assert LAYER_BYTES < first.received + second.received < LAYER_BYTES * 1.05

    run_in_machine(test)


def test_removing_partial_image_downloads_frees_disk_space(run_in_machine, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "MAX_ATTEMPTS", 1)

    async def test(runtime):
        async with FlakyProxy(total=8 * MB).up():
            with pytest.raises(ImagePullError):
                await runtime().images.pull(NAME, CREDENTIALS)
        assert cached_bytes(tmp_path)
        await runtime().images.remove_partial_downloads()
        assert not cached_bytes(tmp_path)

    run_in_machine(test)


def test_image_pull_recovers_from_corrupt_partial_download(run_in_machine, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "MAX_ATTEMPTS", 1)

    async def test(runtime):
        async with FlakyProxy(total=8 * MB).up():
            with pytest.raises(ImagePullError):
                await runtime().images.pull(NAME, CREDENTIALS)
        largest = max((tmp_path / "downloads").iterdir(), key=lambda path: path.stat().st_size)
        with largest.open("r+b") as file:
            file.write(b"a power cut")
        async with FlakyProxy().up():
            assert await runtime().images.pull(NAME, CREDENTIALS)

    run_in_machine(test)


def test_image_pulled_by_digest_is_listed_under_that_digest(run_in_machine, registry):
    async def test(runtime):
        async with FlakyProxy().up() as proxy:
            images = runtime().images
            first = await images.inspect(await images.pull(NAME, CREDENTIALS))
            await images.remove(NAME)
            exact = first.digests[0]
            proxy.received = 0
            second = await images.inspect(await images.pull(exact.replace("@", ":1@"), CREDENTIALS))
            assert exact in second.digests
            assert proxy.received < LAYER_BYTES * 1.05

    run_in_machine(test)
    assert "edgekube-pull" not in registry.podman("images", "--digests")


def test_tag_that_has_moved_in_the_registry_is_pulled_again(run_in_machine, registry, tmp_path):
    old_id = write_archive(tmp_path / "old.tar", NAME, files={"data": b"old"})

    async def test(runtime):
        await runtime().images.load(tmp_path / "old.tar")
        async with FlakyProxy().up():
            assert await runtime().images.pull(NAME, CREDENTIALS) != old_id

    run_in_machine(test)


def test_image_pull_errors_distinguish_failed_authentication_from_an_unknown_manifest(run_in_machine):
    async def test(runtime):
        async with FlakyProxy().up():
            with pytest.raises(ImagePullError, match=r"big:1: .*authentication required"):
                await runtime().images.pull(NAME, RegistryCredentials("ann", "wrong"))
            with pytest.raises(ImagePullError, match="manifest unknown"):
                await runtime().images.pull("127.0.0.1:5001/big:2", CREDENTIALS)

    run_in_machine(test)


async def test_partial_image_download_is_reused_only_with_the_same_repository_and_credentials(tmp_path):
    """Otherwise, anyone who knows a private layer's digest could obtain it by naming it in an image."""
    layer = b"private"
    digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
    owners = {
        (repository, login): owner_of(repository, login)
        for repository in ("r/a", "r/b")
        for login in (None, CREDENTIALS)
    }
    (tmp_path / f"{owners['r/a', CREDENTIALS]}-{digest.replace(':', '-')}").write_bytes(layer)
    for key, owner in owners.items():
        cache = blobs.BlobCache(tmp_path, (), owner=owner)
        if key == ("r/a", CREDENTIALS):
            assert [piece async for piece in cache.read(digest)] == [layer]
        else:
            with pytest.raises(RegistryRefusal):
                assert [piece async for piece in cache.read(digest)]


def test_authenticated_mirror_in_registries_yaml_serves_pulls_by_tag_and_digest(
    run_in_machine, registry, tmp_path, monkeypatch
):
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    file = tmp_path / "registries.yaml"
    mirrors = "mirrors: {ghcr.io: {endpoint: ['http://127.0.0.1:5000'], rewrite: {'^home/(.*)': '$1'}}}\n"
    mirrors += "auths: {}\n"  # This unknown key is common in files for k3s.

    async def test(_runtime):
        images = PodmanRuntime(
            registry.paths.socket, pulls=PullOptions(downloads=tmp_path / "downloads", registries=file)
        ).images
        file.write_text("mirrors: []")
        with pytest.raises(ImagePullError, match=r"registries.yaml: .*mirrors"):
            await images.pull("ghcr.io/home/big:1")
        file.write_text(mirrors + "configs: {'127.0.0.1:5000': {auth: {username: ann, password: secret}}}")
        image_id = await images.pull("ghcr.io/home/big:1")
        with pytest.raises(ImageNotFound):
            await images.inspect("home/big:1")  # This name means Docker Hub.
        (by_digest,) = (await images.inspect("ghcr.io/home/big:1")).digests
        await images.remove(image_id)
        assert await images.pull(by_digest) == (await images.inspect(by_digest)).id == image_id

    run_in_machine(test)


@pytest.mark.attack("pod", "accesses the node's files or devices through its image")
@pytest.mark.parametrize("digest", ["sha256:/../../outside", f"sha256:{'0' * 64}/../../outside", "none:00"])
async def test_malicious_image_layer_digest_cannot_be_used_to_access_files_on_the_node(tmp_path, digest):
    cache = blobs.BlobCache(tmp_path / "downloads", (), owner="o")
    with pytest.raises(RegistryRefusal):
        await anext(cache.read(digest))
    assert not list(tmp_path.iterdir())


def test_image_pull_that_exceeds_the_size_limit_fails_before_downloading_large_layers(
    run_in_machine, tmp_path
):
    async def test(runtime):
        async with FlakyProxy().up():
            with pytest.raises(PullTooLarge):
                await runtime().images.pull(NAME, CREDENTIALS, max_bytes=5 * MB)
            assert cached_bytes(tmp_path) < MB
        # Data that is requested again after a dropped connection counts only once.
        async with FlakyProxy(cut=8 * MB).up():
            assert await runtime().images.pull(NAME, CREDENTIALS, max_bytes=LAYER_BYTES + MB)

    run_in_machine(test)


async def test_cached_layer_is_deleted_as_soon_as_podman_can_unpack_it(tmp_path):
    layers = {f"sha256:{hashlib.sha256(data).hexdigest()}": data for data in (b"base", b"top")}
    files = [tmp_path / f"o-{digest.replace(':', '-')}" for digest in layers]
    for file, data in zip(files, layers.values(), strict=True):
        file.write_bytes(data)
    cache = blobs.BlobCache(tmp_path, (), owner="o")
    entries = [{"digest": digest, "size": len(data)} for digest, data in layers.items()]
    cache.add_manifest("app", json.dumps({"layers": entries}).encode())
    base, top = map(cache.read, layers)
    assert await anext(base) == b"base"
    assert [chunk async for chunk in top] == [b"top"]
    assert all(file.exists() for file in files)
    assert [chunk async for chunk in base] == []
    assert not any(file.exists() for file in files)


DOCKER = "application/vnd.docker."
EXPORTER = "127.0.0.1:5000/x509-certificate-exporter"


def upload(data, media_type, *, tag=""):
    """Upload a blob, or a manifest with a tag, to the repository EXPORTER. Return its descriptor."""

    def send(method, url, body=b""):
        headers = {
            "Authorization": basic_authorization(CREDENTIALS),
            "Content-Type": media_type if tag else "application/octet-stream",
        }
        with build_opener(ProxyHandler({})).open(Request(url, body, headers, method=method)) as response:
            return response.headers

    base = f"http://{EXPORTER.replace('/', '/v2/')}"
    if tag:
        data = json.dumps({"schemaVersion": 2, "mediaType": media_type, **data}).encode()
        send("PUT", f"{base}/manifests/{tag}", data)
    else:
        send("PUT", f"{send('POST', f'{base}/blobs/uploads/')['Location']}&digest={digest_of(data)}", data)
    return {"mediaType": media_type, "digest": digest_of(data), "size": len(data)}


@pytest.fixture
def upload_zstd_image():
    """Return a function that uploads an image as BuildKit writes it, and returns its ID and its digest."""
    layer = tarfile.TarInfo("file").tobuf() + bytes(1024)
    compressed = subprocess.run(["zstd"], input=layer, capture_output=True, check=True).stdout

    def run(architecture):
        platform = {"os": "linux", "architecture": architecture}
        settings = json.dumps({**platform, "rootfs": {"type": "layers", "diff_ids": [digest_of(layer)]}})
        config = upload(settings.encode(), f"{DOCKER}container.image.v1+json")
        manifest = {"config": config, "layers": [upload(compressed, f"{DOCKER}image.rootfs.diff.tar.zstd")]}
        entry = upload(manifest, f"{DOCKER}distribution.manifest.v2+json", tag="single")
        index = {"manifests": [{**entry, "platform": platform}]}
        listed = upload(index, f"{DOCKER}distribution.manifest.list.v2+json", tag="list")
        return config["digest"].removeprefix("sha256:"), listed["digest"]

    return run


def test_docker_manifest_with_zstd_layers_is_pulled_by_tag_and_by_digest(run_in_machine, upload_zstd_image):
    async def test(runtime):
        images = runtime().images
        image_id, digest = upload_zstd_image(goarch())
        for name in (f"{EXPORTER}:single", f"{EXPORTER}:list", f"{EXPORTER}@{digest}"):
            assert await images.pull(name, CREDENTIALS) == image_id
            info = await images.inspect(name)
            await images.remove(info.id)
        # A registry must not be able to replace the tag that stands for the digest.
        with pytest.raises(ImagePullError, match="reserved"):
            await images.pull(f"{EXPORTER}:edgekube-digest-{digest.replace(':', '-')}", CREDENTIALS)

    run_in_machine(test)


def test_cause_of_a_failed_pull_does_not_depend_on_the_image_name(run_in_machine, upload_zstd_image):
    async def test(runtime):
        images = runtime().images
        upload_zstd_image("s390x")
        for tag, credentials, expected in (
            ("timeout", CREDENTIALS, "ImageNotFound"),
            ("list", None, "ImageAccessDenied"),
            ("list", CREDENTIALS, "ImageWrongArchitecture"),
        ):
            with pytest.raises(ImagePullError) as failure:
                await images.pull(f"{EXPORTER}:{tag}", credentials)
            assert (failure.type, failure.value.problem_reason) == (ImagePullError, expected)
        assert "linux/s390x" in str(failure.value)

    run_in_machine(test)


def upload_index(content):
    """Upload an image for two architectures with the tag `moving`, and return the digest of its index."""
    layer = tarfile.TarInfo(content).tobuf() + bytes(1024)
    entries = []
    for architecture in ("s390x", goarch()):
        platform = {"os": "linux", "architecture": architecture}
        settings = json.dumps({**platform, "rootfs": {"type": "layers", "diff_ids": [digest_of(layer)]}})
        manifest = {
            "config": upload(settings.encode(), f"{DOCKER}container.image.v1+json"),
            "layers": [upload(gzip.compress(layer, mtime=0), f"{DOCKER}image.rootfs.diff.tar.gzip")],
        }
        entry = upload(manifest, f"{DOCKER}distribution.manifest.v2+json", tag=architecture)
        entries.append({**entry, "platform": platform})
    return upload({"manifests": entries}, f"{DOCKER}distribution.manifest.list.v2+json", tag="moving")[
        "digest"
    ]


def test_pin_names_all_architectures_and_outlives_a_moved_tag(run_in_machine, tmp_path):
    name = f"{EXPORTER}:moving"

    async def test(runtime):
        podman = runtime().images
        imported = AsyncMock(find=AsyncMock(return_value=None), name_for=Mock(return_value=""))
        imported.wait_for = lambda _image: asyncio.Event().wait()
        records = PulledImages(tmp_path / "pulled", lambda: 0.0)
        images = NodeImages(
            podman,
            records,
            imported=imported,
            pushed=PushedImages(ObjectCache()),
            guard=lambda _, pull: pull(),
        )
        events = Mock()

        async def ensure(**fields):
            pin = ImagePin(image=name, **fields)
            container = core_v1.Container(name="main", image=name, image_pull_policy="Always")
            info = await images.ensure(
                container, [PullLogin(CREDENTIALS)], events, rules=UpdateRules(pin=pin)
            )
            return info.id, images.registry_digests({name: info.id}, (pin,))[name]

        first = upload_index("a")
        first_id, reported = await ensure()
        assert reported == first
        assert upload_index("b") == (await ensure())[1]
        assert await ensure(digest=first) == (first_id, first)
        assert "already present" in events.call_args.args[1]

        await podman.remove(first_id)
        with pytest.raises(ImageUnavailable, match="the tag has moved"):
            await ensure(digest=first)
        assert await ensure(digest=first, source="Digest") == (first_id, first)

    run_in_machine(test)


def upload_hostile_image(layer, **settings):
    """Upload an image with a layer from `layer_of_zeros`, and return its name."""
    # Podman 5 compares the diff ID before it unpacks the layer.
    rootfs = {"type": "layers", "diff_ids": [ZEROS_DIFF_ID]}
    text = json.dumps({"os": "linux", "architecture": goarch(), "rootfs": rootfs, **settings})
    config = upload(text.encode(), "application/vnd.oci.image.config.v1+json")
    layers = [upload(layer, "application/vnd.oci.image.layer.v1.tar+zstd")]
    upload({"config": config, "layers": layers}, "application/vnd.oci.image.manifest.v1+json", tag="hostile")
    return f"{EXPORTER}:hostile"


def layer_of_zeros(window_bits):
    """Return a zstd frame (RFC 8878) of 16 kB that holds a file of 511 MiB."""
    file = tarfile.TarInfo("zeros")
    file.size = 511 * MB
    raw_block = (512 << 3).to_bytes(3, "little") + file.tobuf()
    zeros_block = (1 << 20 | 2).to_bytes(4, "little")
    return (
        bytes.fromhex("28b52ffd00")
        + bytes([window_bits - 10 << 3])
        + raw_block
        + zeros_block * 4096
        + b"\1\0\0"
    )


def expendable_processes(machine):
    """Return the process IDs of the machine's expendable programs, by the first word of their commands."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (
                (folder / "ns/pid").samefile(f"/proc/{machine.pid1}/ns/pid")
                and (folder / "oom_score_adj").read_text() == "1000\n"
                and b"EDGEKUBE_EXPENDABLE=urgent" in (folder / "environ").read_bytes()
            ):
                found[(folder / "cmdline").read_text().partition("\0")[0]] = int(folder.name)
    return found


@pytest.mark.parametrize("victim", [None, "podman", "storage-untar"])
def test_pull_gives_up_its_memory_and_leaves_nothing_behind(run_in_machine, registry, monkeypatch, victim):
    monkeypatch.setattr(worker, "machine_memory_bytes", lambda: 0)
    monkeypatch.setattr(worker, "MIN_LIMIT_BYTES", 100 * MB)
    monkeypatch.setattr(worker, "MEMORY_POLL_SECONDS", 0.02)
    monkeypatch.setattr("edgekube.host.runtime.podman.private_files.keeper.COMMIT_SECONDS", 0)
    layers = registry.paths.data / "layers"
    # Debian 13's podman runs the program zstd, which refuses windows above 128 MiB.
    window_bits = 20 if victim else 27

    async def test(runtime):
        node = runtime()
        before = set(layers.glob("*/diff"))
        pull = asyncio.create_task(
            node.images.pull(upload_hostile_image(layer_of_zeros(window_bits)), CREDENTIALS)
        )
        while victim and not pull.done():
            if any(layers.glob("*/diff/zeros")):
                os.kill(expendable_processes(registry)[victim], signal.SIGKILL)
                break
            await asyncio.sleep(0.01)
        with pytest.raises(NoMemoryForImage, match="low on memory" if victim else "more than 100 MiB"):
            await pull
        # Podman can also be killed after it has listed the image, and before it has stored the manifest.
        with locked_index(node.keeper.paths) as index:
            write_index(node.keeper.paths, Index(index.layers, {"a" * 64: {"id": "a" * 64}}))
        await node.keeper.save_changes()
        assert node.keeper.paths.image_index.read_text() == "[]"
        assert set(layers.glob("*/diff")) == before
        assert not any(registry.paths.temporary.iterdir())
        assert await node.images.pull("127.0.0.1:5000/big:1", CREDENTIALS)

    run_in_machine(test)


def test_image_with_a_huge_configuration_or_manifest_is_refused(run_in_machine):
    async def test(runtime):
        images = runtime().images
        name = upload_hostile_image(layer_of_zeros(20), history=[{}] * 30_000)
        with pytest.raises(NoMemoryForImage, match="configuration has more than 50000 values"):
            await images.pull(name, CREDENTIALS)
        name = upload_hostile_image(layer_of_zeros(20), config={"Labels": {"a": "<" * 600_000}})
        with pytest.raises(InvalidImage, match="larger than 512 KiB"):
            await images.pull(name, CREDENTIALS)
        assert not await images.list()
        index = {"manifests": [], "padding": [0] * 60_000}
        upload(index, "application/vnd.oci.image.index.v1+json", tag="hostile")
        with pytest.raises(ImagePullError, match="manifest has more than 50000 values"):
            await images.pull(name, CREDENTIALS)

    run_in_machine(test)


UNREADABLE = {
    "health-check": ({"config": {"Healthcheck": "x"}}, "Healthcheck"),
    "other-case": ({"CONTAINER_CONFIG": 5}, "container_config"),
    "labels": ({"config": {"Labels": 5}}, "Labels"),
    # Only podman 5 fails to encode this time.
    "history": ({"history": [{"created": "2020-01-01T00:00:00+24:00"}] * 2}, "time"),
    # Podman 4 writes this time to its index as +100:39, and then cannot read the index.
    "time-zone": ({"Created": "2020-01-01T00:00:00+99:99"}, "time"),
}
"""Settings that podman cannot read, with a word from the error."""


async def add_image(images, source, tag, *, folder, settings, top=None):
    """Pull or load an image with a shared layer, and a layer with a file named `top` or `tag`."""
    layers = [tar({"shared": b""}), tar({top or tag: b""})]
    rootfs = {"type": "layers", "diff_ids": list(map(digest_of, layers))}
    config = json.dumps({"os": "linux", "architecture": goarch(), "rootfs": rootfs, **settings}).encode()
    name = f"{EXPORTER}:{tag}"
    manifest = {
        "config": upload(config, "application/vnd.oci.image.config.v1+json"),
        "layers": [upload(layer, "application/vnd.oci.image.layer.v1.tar") for layer in layers],
    }
    entry = upload(manifest, MANIFEST_TYPE, tag=tag)
    if source != "archive":
        return await images.pull(name, CREDENTIALS)
    encoded = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, **manifest}).encode()
    files = {f"blobs/sha256/{digest_of(data)[7:]}": data for data in (*layers, config, encoded)}
    entry["annotations"] = {"org.opencontainers.image.ref.name": name}
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
    (folder / "image.tar").write_bytes(tar(files))
    return await images.load(folder / "image.tar")


@pytest.mark.parametrize("source", ["relay", "archive"])
def test_image_that_podman_cannot_read_is_refused_and_does_not_affect_other_images(
    run_in_machine, registry, tmp_path, monkeypatch, source
):
    def stored():
        return registry.podman("images", "--all", "--quiet"), set(registry.paths.data.glob("layers/*/diff"))

    async def test(runtime):
        node = runtime()
        add = partial(add_image, node.images, source, folder=tmp_path)
        await add("good", settings={})
        good = await node.images.inspect(f"{EXPORTER}:good")
        (listed,) = await node.images.list()
        assert listed == replace(good, size=pytest.approx(good.size, abs=2000))
        before = stored()
        for tag, (settings, cause) in UNREADABLE.items():
            if tag == "history" and (await node.info()).version.startswith("4."):
                continue
            with pytest.raises(ContainerRuntimeError, match=f"(?i){cause}") as failure:
                await add(tag, settings=settings)
            # Podman itself refuses some settings before it stores the image.
            assert failure.type is InvalidImage or tag in {"labels", "time-zone"}
            assert stored() == before, tag

        # The agent is killed after podman has stored an image, and before the check.
        for tag in ("time-zone", "health-check"):
            with monkeypatch.context() as patch, suppress(SystemError, ContainerRuntimeError):
                patch.setattr(ImageInventory, "require_readable", AsyncMock(side_effect=SystemError))
                await add(tag, settings=UNREADABLE[tag][0], top="good")
            await runtime().keeper.verify_all()
        node = runtime()
        assert await node.images.inspect(good.id) == good
        assert await node.containers.list() == []
        leftovers = [image for image in await node.images.list() if image.id != good.id]
        assert leftovers
        for image in leftovers:
            await node.images.remove(image.id)
        await node.images.remove_partial_downloads()
        assert stored() == before
        await add_image(node.images, source, "next", folder=tmp_path, settings={})

    run_in_machine(test)
