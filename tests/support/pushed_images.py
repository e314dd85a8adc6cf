"""Builds small images, and runs real servers in the test process to which they can be pushed."""

import asyncio
import hashlib
import json
import os
import random
import tempfile
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.image_push import push_layout, wait_for_copies
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient
from edgekube.config.options import ServerOptions
from edgekube.config.paths import SERVERS_PATH
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.oci.image_layout import build_layout
from edgekube.lib.problems import Problems
from edgekube.server.app import main
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.images.quota import PushQuota
from tests.support.etcd_cluster import lengthen_leases
from tests.support.ports import free_port
from tests.support.waiting import until

USERS = {
    "viewer": "viewer,1",
    "editor": "editor,2",
    "node1": 'system:node:node1,3,"system:nodes"',
    "node2": 'system:node:node2,4,"system:nodes"',
}
"""The user, UID and groups of each bearer token."""


def small_layout(folder, image="app:1", *, seed=0, size_bytes=1000, **settings):
    """Return the layout of an image with one layer of random bytes, which `seed` determines."""
    folder = Path(tempfile.mkdtemp(dir=folder))
    files = {"data": random.Random(seed).randbytes(size_bytes)}
    write_archive(folder / "image.tar", image, files=files, **settings)
    return build_layout([folder / "image.tar"], folder, image=image)


def layer_of(layout):
    return max(layout.blobs, key=lambda blob: blob.size)


def store_layer(folder, namespace, data):
    """Write a layer as docker-registry does, and return its digest, its file and its link file."""
    name = hashlib.sha256(data).hexdigest()
    blob = folder / f"docker/registry/v2/blobs/sha256/{name[:2]}/{name}/data"
    link = folder / f"docker/registry/v2/repositories/{namespace}/_layers/sha256/{name}/link"
    for file, content in ((blob, data), (link, f"sha256:{name}".encode())):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    return f"sha256:{name}", blob, link


def stored_blobs(server_paths):
    """Return the files in a server's registry, by digest."""
    # Unlike Path.glob, os.walk skips a directory that the garbage collection deletes in the meantime.
    files = (Path(folder, name) for folder, _, names in os.walk(server_paths.images) for name in names)
    return {f"sha256:{file.parent.name}": file for file in files if file.match("blobs/*/*/*/data")}


def registry_path(namespace, image, path):
    return (
        f"/apis/edgekube.io/v1/namespaces/{namespace}/pushedimages/{pushed_image_name(image)}/registry/{path}"
    )


@dataclass
class Server:
    """A server in the test process. Its methods send their blocking requests from a thread."""

    plane: ControlPlane
    task: asyncio.Task

    @property
    def url(self):
        return f"https://{self.plane.options.advertise}:{self.plane.options.port}"

    @property
    def blobs(self):
        return stored_blobs(self.plane.paths)

    async def call(self, function, user=""):
        """Call a function with a client of one of the `USERS`, or of the administrator."""
        config = ClientConfig(self.url, insecure=True, token=user or self.plane.secret.admin_token)

        def call():
            with RestClient(config) as client:
                return function(client)

        return await asyncio.to_thread(call)

    async def push(self, layout, image="app:1", *, namespace="default", user=""):
        """Push an image, and wait until most servers store it."""

        def push(client):
            result = push_layout(client, layout, namespace=namespace, image=image)
            wait_for_copies(client, result.pushed, deadline=float("inf"))
            return result

        return await self.call(push, user)

    async def read(self, path, image="app:1", *, namespace="default", user=""):
        return await self.call(
            lambda client: client.request("GET", registry_path(namespace, image, path)), user
        )

    async def pushed(self, image="app:1"):
        return await self.plane.manager.get(PUSHED_IMAGES, Key("default", pushed_image_name(image)))

    async def delete(self, image="app:1", *, namespace="default"):
        await self.plane.manager.delete(PUSHED_IMAGES, Key(namespace, pushed_image_name(image)))

    async def create_namespace(self, name):
        await self.plane.manager.create(NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=name)))

    async def bind_pod(self, node, image, *, annotations=None):
        """Create a pod in the namespace default that is bound to a node, and wait until caches have it."""
        accounts = self.plane.informers.of(SERVICE_ACCOUNTS)
        await until(lambda: accounts.get(Key("default", "default")))
        pod = core_v1.Pod(
            metadata=meta_v1.ObjectMeta(
                namespace="default", generate_name="p-", annotations=annotations or {}
            ),
            spec=core_v1.PodSpec(node_name=node, containers=(core_v1.Container(name="main", image=image),)),
        )
        name = (await self.plane.manager.create(PODS, pod)).metadata.name
        await until(lambda: self.plane.api.caches.of(PODS).get("default", name))
        return Key("default", name)


@asynccontextmanager
async def server_starter(folder, monkeypatch):
    """Yield a function that starts a server without an MQTT broker. Later servers join the first one."""
    (folder / "tokens").write_text("".join(f"{token},{user}\n" for token, user in USERS.items()))
    network = f"127.{random.SystemRandom().randrange(1, 255)}.35"
    common = ServerOptions(
        port=16443,
        broker_port=free_port(),
        dashboard_port=free_port(),
        token_auth_file=folder / "tokens",
        discovery=False,
        disable=("traefik",),
    )
    planes = asyncio.Queue()
    tasks = []
    servers = []

    async def run_broker(plane):
        planes.put_nowait(plane)
        await asyncio.Event().wait()

    monkeypatch.setattr(ControlPlane, "run_broker", run_broker)
    lengthen_leases(monkeypatch)

    async def start(**changes):
        name = f"server{len(tasks) + 1}"
        address = f"{network}.{len(tasks) + 1}"
        if servers:
            body = json.dumps({"seconds": 600}).encode()
            token = await servers[0].call(
                lambda client: client.request("POST", f"{SERVERS_PATH}/tokens", body=body)
            )
            (folder / f"{name}.token").write_text(json.loads(token))
            changes |= {"server": servers[0].url, "token_file": folder / f"{name}.token"}
        options = replace(
            common, data_dir=folder / name, node_name=name, advertise=address, bind=(address,), **changes
        )
        tasks.append(asyncio.create_task(main.serve(options, Problems())))
        await until(lambda: tasks[-1].result() if tasks[-1].done() else not planes.empty(), seconds=60)
        servers.append(Server(planes.get_nowait(), tasks[-1]))
        return servers[-1]

    try:
        yield start
    finally:
        await cancel_and_wait(*tasks)


def quota_of(storage, **limits):
    """Return a quota in which the given namespaces have their own limits."""
    metadata = (
        meta_v1.ObjectMeta(name=name, annotations={"edgekube.io/max-pushed-bytes": limit})
        for name, limit in limits.items()
    )
    return PushQuota(storage, ObjectCache([core_v1.Namespace(metadata=each) for each in metadata]))
