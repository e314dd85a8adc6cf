"""Lets podman verify an image's signatures, without letting it download or store the image.

Podman verifies signatures only during a pull. A separate podman therefore pulls the image's real name into an
empty temporary storage. It reads the signatures from files, and everything else from the pull-through
registry. That registry serves the manifest from which the agent later stores the image, but no layer.

Podman requests a layer only after the policy has accepted the manifest (see copySingleImage in
containers/image). That request is therefore the only result that counts as success.
"""

import base64
import json
import os
import secrets
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from edgekube.host.runtime.base import ImagePullError
from edgekube.host.runtime.podman.service import PodmanService
from edgekube.host.runtime.registry.pull_through import PullThroughRegistry
from edgekube.host.runtime.registry.resolution import ResolvedImage
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import TEMPORARY_REPOSITORY, ImageReference
from edgekube.lib.process.children import Program, ProgramFailed, running
from edgekube.lib.process.expendable import URGENT
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.process.helper_users import helper_environment

TIMEOUT_SECONDS = 120.0
_SETTINGS = """\
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
[network]
network_backend = "netavark"
"""


async def verify_signatures(
    image: ResolvedImage,
    relay: PullThroughRegistry,
    *,
    reference: ImageReference,
    signatures: Sequence[bytes],
    rules: Sequence[JsonObject],
    service: PodmanService | None,
) -> None:
    """Raise ImagePullError unless an image's signatures satisfy all `rules` of the node's policy.

    Raises:
        MalformedData: The manifest is not safe for podman to read.
    """
    if reference.tag == f"{image.manifest_digest.replace(':', '-')}.sig":
        # A podman that searches for attachments would request this image's layers before the policy check.
        raise ImagePullError(f"{reference.exact}: the tag is reserved for signatures. Use another tag")
    json.loads(image.manifest.decode(errors="replace"), object_pairs_hook=_refuse_fields, parse_int=float)
    # Podman does not get the index, from which it might choose another manifest than the agent did.
    name = replace(reference, digest=reference.digest and image.manifest_digest)
    layer_requested = relay.offer_without_layers(
        name.digest or name.tag, image.manifest, image.configuration, layers=image.layers
    )
    parent = service.paths.run if service else Path(tempfile.gettempdir())
    home = parent / f"verify-{secrets.token_hex(4)}"
    stored = f"signatures/{TEMPORARY_REPOSITORY}@{image.manifest_digest.replace(':', '=')}"
    files = {path: text.encode() for path, text in _configuration(home, relay, name, rules=rules).items()}
    files |= {f"{stored}/signature-{number}": each for number, each in enumerate(signatures, start=1)}
    async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS), AsyncExitStack() as stack:
        await finish_in_thread(partial(home.mkdir, mode=0o700))
        stack.push_async_callback(finish_in_thread, partial(remove_path, home))
        await finish_in_thread(partial(_write, home, files))
        try:
            program = _program(home, name, enter=service.enter if service else ())
            child = await stack.enter_async_context(running(program))
            await child.wait_until_ready(layer_requested.wait(), seconds=TIMEOUT_SECONDS)
        except ProgramFailed as error:
            # The event may have been set just before podman exited.
            if not layer_requested.is_set():
                raise ImagePullError(f"{reference.exact}: signature check by podman: {error}") from error


def _refuse_fields(pairs: Sequence[tuple[str, object]]) -> None:
    """Refuse a manifest's dangerous fields in any spelling, because Go ignores the case of keys.

    Podman would follow `urls` to any address. With `signatures`, it could take the manifest for schema 1,
    whose digest does not cover all bytes.
    """
    for key, value in pairs:
        if key.casefold() in {"urls", "signatures"} and isinstance(value, list) and value:
            raise MalformedData(f"the manifest of a signed image must not have the field {key!r}")


def _configuration(
    home: Path, relay: PullThroughRegistry, name: ImageReference, *, rules: Sequence[JsonObject]
) -> dict[str, str]:
    """Return podman's configuration files. Those in its home directory replace those of the node."""
    quote = json.dumps
    login = base64.b64encode(f"{relay.credentials.username}:{relay.credentials.password}".encode())
    return {
        "containers.conf": _SETTINGS,
        "storage.conf": (
            f'[storage]\ndriver = "vfs"\ngraphroot = {quote(f"{home}/root")}\n'
            f"runroot = {quote(f'{home}/run')}\n"
        ),
        "policy.json": json.dumps({"default": rules}),
        "auth.json": json.dumps({"auths": {relay.host: {"auth": login.decode()}}}),
        ".config/containers/registries.conf": (
            f"[[registry]]\nprefix = {quote(name.repository)}\n"
            f'location = "{relay.host}/{TEMPORARY_REPOSITORY}"\ninsecure = true\n'
        ),
        ".config/containers/registries.d/default.yaml": json.dumps(
            {"default-docker": {"lookaside": (home / "signatures").as_uri()}}
        ),
    }


def _write(home: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_bytes(content)


def _program(home: Path, name: ImageReference, *, enter: Sequence[str]) -> Program:
    podman = ("podman", f"--tmpdir={home}/libpod", f"--network-config-dir={home}/networks")
    options = (f"--signature-policy={home}/policy.json", f"--authfile={home}/auth.json")
    return Program(
        (*enter, *URGENT, *podman, "pull", *options, f"docker://{name.exact}"),
        env=helper_environment(
            PATH=os.environ.get("PATH", os.defpath),
            HOME=str(home),
            CONTAINERS_CONF=f"{home}/containers.conf",
            CONTAINERS_STORAGE_CONF=f"{home}/storage.conf",
        ),
        output=lambda _: None,
    )
