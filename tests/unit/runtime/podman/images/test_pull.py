"""Pulls from Debian's docker-registry over a link that breaks: what has come is not sent again."""

import asyncio
import hashlib
import os
import signal
import subprocess
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest

from edgekube.lib import pki
from edgekube.network.netns import run_inside
from edgekube.runtime.base import ImageNotFound, ImagePullError, PullTooLarge, RegistryCredentials
from edgekube.runtime.image_archive import write_archive
from edgekube.runtime.podman import PodmanRuntime
from edgekube.runtime.podman.images.manager import PullOptions
from edgekube.runtime.podman.images.pull import owner_of
from edgekube.runtime.registry import blobs
from edgekube.runtime.registry.client import RegistryClient, RegistryRefusal
from edgekube.runtime.registry.configuration import RegistryEndpoint
from edgekube.runtime.registry.lan import Lan
from edgekube.runtime.registry.layer_exchange import LayerExchange, tickets_of
from tests.support.runtime.machine import service_pid

pytestmark = pytest.mark.root
LOGIN = RegistryCredentials("ann", "secret")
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
BIG = 12 * MB
NAME = "127.0.0.1:5001/big:1"


@dataclass
class Link:
    """A cable to the registry: each connection breaks after `cut` bytes, and all when `total` have come."""

    cut: int = 1 << 40
    total: int = 1 << 40
    came: int = 0
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    @asynccontextmanager
    async def up(self):
        server = await asyncio.start_server(self._carry, "127.0.0.1", 5001)
        try:
            yield self
        finally:
            server.close()
            for task in self.tasks:
                task.cancel()
            await asyncio.gather(*self.tasks, return_exceptions=True)

    async def _carry(self, reader, writer):
        self.tasks.add(asyncio.current_task())
        there, back = await asyncio.open_connection("127.0.0.1", 5000)
        asking = asyncio.create_task(self._ask(reader, back))
        left = self.cut
        try:
            while self.came < self.total and (piece := await there.read(min(left, 1 << 16))):
                writer.write(piece)
                await writer.drain()
                self.came += len(piece)
                left -= len(piece)
        except OSError:
            pass
        finally:
            asking.cancel()
            writer.close()
            back.close()

    async def _ask(self, reader, back):
        with suppress(OSError):
            while piece := await reader.read(1 << 16):
                back.write(piece)


@pytest.fixture(scope="module")
def registry(machine, tmp_path_factory):
    """The registry in the machine's namespace, with an image of one large layer."""
    folder = tmp_path_factory.mktemp("registry")
    (folder / "users").write_text(USERS)
    (folder / "config.yml").write_text(CONFIGURATION.format(folder=folder))
    process = subprocess.Popen([*machine.enter, "docker-registry", "serve", str(folder / "config.yml")])
    try:
        write_archive(folder / "big.tar", "localhost/big:1", files={"data": Random(1).randbytes(BIG)})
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
def pulling(registry, tmp_path):
    """Run a test where agent and podman are: in the machine's network namespace."""

    def runtime(lan=None):
        return PodmanRuntime(
            registry.paths.socket,
            pulls=PullOptions(insecure=("127.0.0.1:5001",), downloads=tmp_path / "downloads", lan=lan),
        )

    def run(test):
        run_inside(Path(f"/proc/{registry.pid1}/ns/net"), lambda: asyncio.run(test(runtime)))

    yield run
    registry.podman("rmi", "--all", "--force")


def kept(tmp_path):
    return sum(path.stat().st_size for path in (tmp_path / "downloads").iterdir())


def test_a_link_that_breaks_again_and_again_carries_an_image_once(pulling, registry, tmp_path):
    async def test(runtime):
        async with Link(cut=5 * MB).up() as link:
            identity = await runtime().images.pull(NAME, LOGIN)
            info = await runtime().images.inspect(NAME)
        assert (info.id, info.names) == (identity, (NAME,))
        assert BIG < link.came < BIG * 1.05

    pulling(test)
    assert kept(tmp_path) == 0
    assert registry.podman("images", "--noheading", "--format", "{{.Repository}}").split() == [
        "127.0.0.1:5001/big"
    ]


@pytest.fixture
def files(tmp_path):
    """A board's certificate and key."""
    pair = pki.new_authority("board", datetime.now(UTC))
    files = (tmp_path / "crt", tmp_path / "key")
    files[0].write_bytes(pair.certificate)
    files[1].write_bytes(pair.key)
    return files


def test_three_boards_behind_a_link_that_breaks_fetch_a_layer_once(pulling, files, tmp_path):
    boards = {"127.0.0.2", "127.0.0.3", "127.0.0.4"}
    exchanges = []

    async def pull(own):
        client = RegistryClient(RegistryEndpoint(host="127.0.0.1:5001", path="big", insecure=True), LOGIN)
        exchanges.append(LayerExchange(Lan(lambda: own, lambda: boards - {own}, *files), tmp_path))
        cache = blobs.BlobCache(tmp_path, [client], owner=own, exchange=exchanges[-1])
        async with client.ask("manifests/1", {"Accept": MANIFEST_TYPES}) as reply:
            cache.add_manifest("big", manifest := await reply.read(MB))
        return sum(
            [len(piece) for digest in tickets_of("big", manifest) async for piece in cache.read(digest)]
        )

    async def test(_runtime):
        async with Link(cut=5 * MB).up() as link:
            sizes = await asyncio.gather(*map(pull, boards))
        for each in exchanges:
            each.server.clear()
        assert BIG < min(sizes) < link.came < BIG * 1.1

    pulling(test)


def test_a_neighbour_has_pulled_the_layers_but_the_login_is_still_needed(pulling, files):
    async def test(runtime):
        first = runtime(Lan(lambda: "127.0.0.2", lambda: ["127.0.0.3"], *files)).images
        second = runtime(Lan(lambda: "127.0.0.3", lambda: ["127.0.0.2"], *files)).images
        async with Link().up() as link:
            identity = await first.pull(NAME, LOGIN)
            await first.remove(NAME)
            with pytest.raises(ImagePullError):
                await second.pull(NAME)
            assert await second.pull(NAME, LOGIN) == identity
        for board in (first, second):
            await board.remove_partial_downloads()
        assert BIG < link.came < BIG * 1.01

    pulling(test)


def test_the_next_agent_goes_on_where_the_last_one_stopped(pulling, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "ATTEMPTS", 2)

    async def test(runtime):
        async with Link(total=8 * MB).up() as first:
            with pytest.raises(ImagePullError, match="are cached"):
                await runtime().images.pull(NAME, LOGIN)
            with pytest.raises(ImageNotFound):
                await runtime().images.inspect(NAME)
            with pytest.raises(ImagePullError):  # Nothing comes, and nothing is lost.
                await runtime().images.pull(NAME, LOGIN)
        assert kept(tmp_path) > 7 * MB
        async with Link().up() as second:
            await runtime().images.pull(NAME, LOGIN)
        assert BIG < first.came + second.came < BIG * 1.05

    pulling(test)


def test_a_full_disk_gets_the_halves_back(pulling, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "ATTEMPTS", 1)

    async def test(runtime):
        async with Link(total=8 * MB).up():
            with pytest.raises(ImagePullError):
                await runtime().images.pull(NAME, LOGIN)
        assert kept(tmp_path)
        await runtime().images.remove_partial_downloads()
        assert not kept(tmp_path)

    pulling(test)


def test_what_the_disk_spoiled_is_fetched_anew(pulling, tmp_path, monkeypatch):
    monkeypatch.setattr(blobs, "ATTEMPTS", 1)

    async def test(runtime):
        async with Link(total=8 * MB).up():
            with pytest.raises(ImagePullError):
                await runtime().images.pull(NAME, LOGIN)
        largest = max((tmp_path / "downloads").iterdir(), key=lambda path: path.stat().st_size)
        with largest.open("r+b") as file:
            file.write(b"a power cut")
        async with Link().up():
            assert await runtime().images.pull(NAME, LOGIN)

    pulling(test)


def test_an_image_by_digest_has_that_name(pulling, registry):
    async def test(runtime):
        async with Link().up() as link:
            images = runtime().images
            first = await images.inspect(await images.pull(NAME, LOGIN))
            await images.remove(NAME)
            exact = first.digests[0]
            link.came = 0
            again = await images.inspect(await images.pull(exact.replace("@", ":1@"), LOGIN))
            assert exact in again.digests
            assert link.came < BIG * 1.05

    pulling(test)
    assert "edgekube-pull" not in registry.podman("images", "--digests")


def test_the_registrys_no_is_told_in_podmans_words(pulling):
    async def test(runtime):
        async with Link().up():
            with pytest.raises(ImagePullError, match=r"big:1: .*authentication required"):
                await runtime().images.pull(NAME, RegistryCredentials("ann", "wrong"))
            with pytest.raises(ImagePullError, match="manifest unknown"):
                await runtime().images.pull("127.0.0.1:5001/big:2", LOGIN)

    pulling(test)


async def test_what_is_left_of_a_pull_is_only_for_who_began_it(tmp_path):
    """Who knows a layer's digest would get another one's private layer, by an image of their own that names it."""
    layer = b"private"
    digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
    owners = {
        (repository, login): owner_of(repository, login)
        for repository in ("r/a", "r/b")
        for login in (None, LOGIN)
    }
    (tmp_path / f"{owners['r/a', LOGIN]}-{digest.replace(':', '-')}").write_bytes(layer)
    for key, owner in owners.items():
        cache = blobs.BlobCache(tmp_path, (), owner=owner)
        if key == ("r/a", LOGIN):
            assert [piece async for piece in cache.read(digest)] == [layer]
        else:
            with pytest.raises(RegistryRefusal):
                assert [piece async for piece in cache.read(digest)]


def test_a_mirror_with_a_login_in_registries_yaml_gives_images_by_tag_and_by_digest(
    pulling, registry, tmp_path
):
    file = tmp_path / "registries.yaml"
    mirrors = "mirrors: {ghcr.io: {endpoint: ['http://127.0.0.1:5000'], rewrite: {'^home/(.*)': '$1'}}}\n"

    async def test(_runtime):
        images = PodmanRuntime(
            registry.paths.socket, pulls=PullOptions(downloads=tmp_path / "downloads", registries=file)
        ).images
        file.write_text("mirror: {}")
        with pytest.raises(ImagePullError, match=r"registries.yaml: .*unknown field `mirror`"):
            await images.pull("ghcr.io/home/big:1")
        file.write_text(mirrors + "configs: {'127.0.0.1:5000': {auth: {username: ann, password: secret}}}")
        identity = await images.pull("ghcr.io/home/big:1")
        (by_digest,) = (await images.inspect("ghcr.io/home/big:1")).digests
        await images.remove(identity)
        assert await images.pull(by_digest) == (await images.inspect(by_digest)).id == identity

    pulling(test)


@pytest.mark.attack("pod", "names the node's files in its image")
@pytest.mark.parametrize("digest", ["sha256:/../../outside", f"sha256:{'0' * 64}/../../outside", "none:00"])
async def test_a_digest_in_a_manifest_names_no_file_of_the_node(tmp_path, digest):
    cache = blobs.BlobCache(tmp_path / "downloads", (), owner="o")
    with pytest.raises(RegistryRefusal):
        await anext(cache.read(digest))
    assert not list(tmp_path.iterdir())


def test_a_pull_over_its_limit_fetches_no_large_layer(pulling, tmp_path):
    async def test(runtime):
        async with Link().up():
            with pytest.raises(PullTooLarge):
                await runtime().images.pull(NAME, LOGIN, max_bytes=5 * MB)
            assert kept(tmp_path) < MB
        # What is asked for again after a break counts once.
        async with Link(cut=8 * MB).up():
            assert await runtime().images.pull(NAME, LOGIN, max_bytes=BIG + MB)

    pulling(test)
