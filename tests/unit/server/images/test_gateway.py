"""Tests which requests for pushed images reach the registry, which is simulated."""

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp.test_utils import make_mocked_request

from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.oci.manifests import INDEX_TYPE
from edgekube.server.images import gateway
from edgekube.server.images.storage import ImageStorage
from tests.support.disk_operations import record_disk_operations
from tests.support.pushed_images import quota_of, registry_path, store_layer
from tests.support.stored_images import StoredImage

NODE = User("system:node:a", ("system:nodes",))
EDITOR = User("editor", ())
UPLOAD = "blobs/uploads/" + "0" * 36


def namespace_of(name):
    """Return a namespace whose repository has the same name, like that of a StoredImage."""
    annotations = {"edgekube.io/image-repository": name}
    return core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=name, annotations=annotations))


class Server:
    """A gateway that stores the image app:1 of the namespace `shop`."""

    def __init__(self, folder, monkeypatch):
        self.image = StoredImage(folder)
        self.storage = ImageStorage(folder)
        self.disk = Mock(total=10**6, free=10**6)
        self.operations = record_disk_operations(monkeypatch)
        self.forward = Mock(return_value=contextlib.nullcontext(Mock(status=200, headers={})))
        self.deltas = Mock(list_deltas=AsyncMock(return_value={}))
        self.raw = Mock(writer=Mock(output_size=0))
        self.body = b'{"manifests": []}'
        self.gateway = gateway.RegistryGateway(
            Mock(request=self.forward),
            self.storage,
            images=ObjectCache([self.image.pushed()]),
            namespaces=ObjectCache(map(namespace_of, ("shop", "other", "full"))),
            deltas=self.deltas,
            quota=quota_of(self.storage, shop="1Gi", full="1Ki"),
        )
        monkeypatch.setattr("shutil.disk_usage", lambda _path: self.disk)
        monkeypatch.setattr(
            gateway, "send_stream", AsyncMock(side_effect=lambda *_, body: self.operations.append("respond"))
        )

    async def send(self, method, path, *, user=EDITOR, namespace="shop", image="app:1", **query):
        """Return the status of a request. In `path`, a part's name in braces stands for its digest."""
        path = registry_path(namespace, image, path.format(**self.image.digests))
        request = Request(
            method=method,
            path=path,
            user=user,
            query={"digest": self.image.digests["layer"]} | query,
            headers={"content-type": INDEX_TYPE},
            body=self.body,
        )
        return (await self.gateway.serve(self.raw, request)).status


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(tmp_path, monkeypatch)
    yield server
    server.storage.close()


@pytest.mark.parametrize("kind", ["blobs", "manifests", "deltas"])
async def test_node_can_read_only_the_parts_of_the_named_image(server, tmp_path, kind):
    other, _, _ = store_layer(tmp_path, "shop", b"another image")
    assert await server.send("GET", f"{kind}/{other}", user=NODE) == 403
    assert await server.send("GET", f"{kind}/{other}", user=NODE, image="absent:1") == 404
    assert await server.send("GET", f"{kind}/{other}") == 200
    assert await server.send("GET", kind + "/{manifest}", user=NODE) == 200


@pytest.mark.parametrize("part", ["layer", "manifest"])
async def test_lost_part_is_not_served_and_starts_a_repair(server, part):
    server.image.files[part].unlink()
    assert await server.send("GET", "blobs/{layer}", user=NODE) == 503
    assert server.storage.content_lost.is_set()


@pytest.mark.parametrize(
    ("method", "path", "options", "status"),
    [
        ("GET", "blobs/{layer}", {"namespace": "other"}, 404),
        ("POST", "blobs/uploads", {"namespace": "shop_"}, 404),
        ("DELETE", "blobs/{layer}", {}, 404),
        ("DELETE", "manifests/{index}", {}, 404),
        ("PUT", "manifests/latest", {}, 404),
        ("GET", UPLOAD, {"user": NODE}, 404),
        ("PATCH", f"{UPLOAD}/../../other", {}, 404),
        ("PUT", UPLOAD, {"digest": "sha256:../../key"}, 400),
    ],
)
async def test_user_cannot_delete_content_or_leave_the_namespace(server, method, path, options, status):
    assert await server.send(method, path, **options) == status
    server.forward.assert_not_called()


@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "blobs/uploads"), ("PATCH", UPLOAD), ("PUT", UPLOAD), ("PUT", "manifests/{index}")],
)
async def test_write_needs_free_space_and_cannot_link_a_foreign_blob(server, method, path):
    assert await server.send(method, path, mount="foreign") == 200
    assert "mount" not in server.forward.call_args.kwargs["query"]
    assert await server.send(method, path, namespace="full") == 507
    server.disk.free = 0
    assert await server.send(method, path) == 507
    assert await server.send("DELETE", UPLOAD) == 200


@pytest.mark.parametrize(
    ("method", "path", "user", "kept"),
    [
        ("HEAD", "blobs/{layer}", EDITOR, ["layer"]),
        ("PUT", UPLOAD, EDITOR, ["layer"]),
        ("PUT", "manifests/{index}", EDITOR, ["index"]),
        ("HEAD", "blobs/{layer}", NODE, []),
    ],
)
async def test_parts_of_a_push_in_progress_survive_the_garbage_collection(server, method, path, user, kept):
    await server.send(method, path, user=user)
    server.storage.collect_garbage({})
    assert [part for part, file in server.image.files.items() if file.exists()] == kept


async def test_push_is_on_the_disk_before_it_is_acknowledged(server):
    await server.send("PUT", "manifests/{index}")
    assert (server.operations[0], server.operations[-1]) == ("syncfs", "respond")


async def test_open_requests_of_a_user_are_limited(server):
    with contextlib.ExitStack() as stack:
        for _ in range(32):
            stack.enter_context(server.gateway._slots.hold(EDITOR))
        assert [await server.send("GET", "blobs/{layer}", user=user) for user in (EDITOR, NODE)] == [429, 200]


async def test_invalid_manifest_does_not_reach_the_registry(server):
    assert await server.send("PUT", "manifests/{index}") == 200
    server.body = b"{"
    assert await server.send("PUT", "manifests/{index}") == 400
    server.forward.assert_called_once()


async def test_upload_continues_through_the_gateway(server):
    server.forward.return_value = contextlib.nullcontext(
        Mock(status=202, headers={"Location": f"/v2/shop/{UPLOAD}"})
    )
    await server.send("POST", "blobs/uploads")
    _, response = gateway.send_stream.call_args.args
    assert response.headers["Location"] == registry_path("shop", "app:1", UPLOAD)


async def test_disk_error_is_not_appended_to_a_started_response(server):
    server.forward.side_effect = OSError("disk error")
    assert await server.send("GET", "blobs/{layer}") == 500
    server.raw.writer.output_size = 1
    with pytest.raises(OSError, match="disk error"):
        await server.send("GET", "blobs/{layer}")


@pytest.mark.parametrize(
    ("headers", "status", "content_range", "content"),
    [
        ({}, 200, None, b"delta"),
        ({"Range": "bytes=2-"}, 206, "bytes 2-4/5", b"lta"),
        ({"Range": "bytes=5-"}, 200, None, b"delta"),
    ],
)
async def test_download_of_a_delta_resumes(server, tmp_path, headers, status, content_range, content):
    (tmp_path / "delta").write_bytes(b"delta")
    server.deltas.find.side_effect = [None, tmp_path / "delta"]
    assert await server.send("GET", "deltas/{layer}/{config}", user=NODE) == 503
    server.raw = make_mocked_request("GET", "/", headers=headers)
    assert await server.send("GET", "deltas/{layer}/{config}", user=NODE) == status
    _, sent = server.raw.writer.write_headers.call_args.args
    assert (sent.get("Content-Range"), int(sent["Content-Length"])) == (content_range, len(content))
    server.raw.writer.write.assert_called_once_with(content)


async def test_request_for_an_index_accepts_its_media_type(server):
    await server.send("GET", "manifests/{index}", user=NODE)
    assert INDEX_TYPE in server.forward.call_args.kwargs["headers"]["Accept"]
