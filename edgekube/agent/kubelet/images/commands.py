"""Handle `edgekube image import`, `ls` and `rm` in the agent. The messages are defined in `protocol`."""

import asyncio
import contextlib
import logging
import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.container_labels import IMAGE, POD_NAME, POD_NAMESPACE
from edgekube.agent.kubelet.common.pod_spec import image_references
from edgekube.agent.kubelet.images.imported import ImportedImages
from edgekube.agent.kubelet.images.protocol import (
    ImageCommandError,
    ImportArchive,
    ListedImage,
    RemoveImage,
    Request,
    Response,
    socket_path,
)
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo, ImageInfo, ImageManager
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.oci.reference import local_names, parse_reference

log = logging.getLogger(__name__)

IMAGE_ID_PREFIX = re.compile(r"(?:sha256:)?([0-9a-f]{3,64})")
LISTEN_RETRY_SECONDS = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageUse:
    """A record that a pod uses a container image."""

    pod: str
    """The pod, as NAMESPACE/NAME."""
    name: str
    """The full image name that the pod's reference resolves to."""
    image_id: str = ""
    """The image that a container was created from, or "" for a reference in the pod's spec."""


def list_images(
    images: Sequence[ImageInfo], imported: Mapping[str, str], *, uses: Sequence[ImageUse]
) -> list[ListedImage]:
    """Return one entry for each name of each image, sorted by name.

    Args:
        images: The runtime's images.
        imported: The IDs of the imported images by name. They take precedence over the runtime's tags.
        uses: The images that the node's pod specs name, and those that its containers were created from.
    """
    listed = []
    for image in images:
        names = [name for name, image_id in imported.items() if image_id == image.id]
        names += [name for name in image.names or image.digests[:1] if name not in imported]
        for name in names or [""]:
            # A container that uses none of the image's current names still needs the image itself.
            pods = {
                use.pod
                for use in uses
                if (use.name == name and use.image_id in ("", image.id))
                or (use.image_id == image.id and use.name not in names)
            }
            listed.append(
                ListedImage(
                    name=name,
                    id=image.id,
                    size_bytes=image.size,
                    is_imported=name in imported,
                    pods=tuple(sorted(pods)),
                )
            )
    return sorted(listed, key=lambda image: (not image.name, image.name, image.id))


def plan_removal(listed: Sequence[ListedImage], request: RemoveImage) -> list[ListedImage]:
    """Return the image list entries that a removal request selects.

    A request by name selects that name only. A request by ID selects all names of the image.

    Raises:
        ImageCommandError: No image matches, several images match, or pods use the image.
    """
    matches = [image for image in listed if image.name in local_names(request.image)]
    if not matches and (prefix := IMAGE_ID_PREFIX.fullmatch(request.image)):
        matches = [image for image in listed if image.id.startswith(prefix[1])]
    if not matches:
        raise ImageCommandError(
            f'no such image "{request.image}". List the images with: sudo edgekube image ls'
        )
    if len({image.id for image in matches}) > 1:
        choices = ", ".join(image.name or image.id[:12] for image in matches)
        raise ImageCommandError(f'"{request.image}" matches several images. Name one of these: {choices}')
    pods = sorted({pod for image in matches for pod in image.pods})
    if pods and not request.force:
        raise ImageCommandError(
            f'image "{request.image}" is in use by {"pod" if len(pods) == 1 else "pods"} {", ".join(pods)}. '
            "Delete the pods first, or add --force to remove the name and leave their containers running."
        )
    return matches


@dataclass(frozen=True, slots=True)
class ImageCommands:
    """Serves the requests of `edgekube image`.

    The callbacks `pods` and `containers` return the pods and containers of this node.
    """

    runtime: ImageManager
    imported: ImportedImages
    _: KW_ONLY
    pods: Callable[[], Iterable[core_v1.Pod]]
    containers: Callable[[], Iterable[ContainerInfo]]
    on_removed: Callable[[], None]

    async def serve(self, agent_dir: Path) -> None:
        """Serve `edgekube image` requests on a Unix socket in `agent_dir` until canceled."""
        while True:
            try:
                listener = _listen(agent_dir)
            except OSError as error:
                log.warning("cannot create the socket for `edgekube image` in %s: %s", agent_dir, error)
                await asyncio.sleep(LISTEN_RETRY_SECONDS)
                continue
            with contextlib.closing(await asyncio.start_unix_server(self._respond, sock=listener)):
                await asyncio.Event().wait()

    async def handle(self, request: Request) -> Response:
        """Execute a request and return its response.

        Raises:
            ImageCommandError: The image to remove is unknown, ambiguous or in use.
            ContainerRuntimeError: A call to the container runtime failed.
            OSError: An archive or the catalog cannot be written.
        """
        if isinstance(request, ImportArchive):
            return await self._import(request)
        await self.imported.scan(restore=True)
        if isinstance(request, RemoveImage):
            return await self._remove(request)
        return Response(images=tuple(await self._list()))

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            try:
                response = await self.handle(decode_json(await reader.readline(), Request))  # type: ignore[call-overload]
            except (EdgekubeError, OSError) as error:
                response = Response(error=str(error) or type(error).__name__)
            writer.write(msgspec.json.encode(response) + b"\n")

    async def _import(self, request: ImportArchive) -> Response:
        ids = await self.imported.add(Path(request.staged).name, Path(request.file).name)
        warnings = []
        for name, image_id in ids.items():
            if unsafe := (await self.runtime.inspect(image_id)).unsafe:
                warnings.append(f"pods cannot use {name}, because it has {unsafe}")
        images = tuple(image for image in await self._list() if image.name in ids)
        return Response(images=images, warnings=tuple(warnings))

    async def _remove(self, request: RemoveImage) -> Response:
        removed = plan_removal(await self._list(), request)
        image_id = removed[0].id
        names = [image.name for image in removed if image.name and "@" not in image.name]
        await self.imported.forget(names)
        for name in names:
            await self.runtime.untag(name)
        # An image that pods still use stays without a name, until garbage collection removes it.
        rest = [image for image in await self._list() if image.id == image_id]
        is_used = any(image.pods for image in (*removed, *rest))
        if not is_used and all(not image.name or "@" in image.name for image in rest):
            await self.runtime.remove(image_id)
        log.info("removed the image %s, as requested by `edgekube image rm`", ", ".join(names) or image_id)
        self.on_removed()
        return Response(images=tuple(removed))

    async def _list(self) -> list[ListedImage]:
        return list_images(await self.runtime.list(), self.imported.ids, uses=tuple(self._uses()))

    def _uses(self) -> Iterator[ImageUse]:
        def full_name(image: str) -> str:
            return self.imported.name_for(image) or parse_reference(image).exact

        for pod in self.pods():
            for image in image_references(pod):
                yield ImageUse(pod=f"{pod.metadata.namespace}/{pod.metadata.name}", name=full_name(image))
        for container in self.containers():
            yield ImageUse(
                pod=f"{container.labels.get(POD_NAMESPACE)}/{container.labels.get(POD_NAME)}",
                name=full_name(container.labels.get(IMAGE, container.image)),
                image_id=container.image_id.removeprefix("sha256:"),
            )


def _listen(agent_dir: Path) -> socket.socket:
    with socket_path(agent_dir) as path, contextlib.ExitStack() as on_failure:
        listener = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        Path(path).chmod(0o600)
        on_failure.pop_all()
    return listener
