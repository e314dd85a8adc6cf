"""Defines which of podman's files are on the disk, and which are on a tmpfs."""

import contextlib
import shutil
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class StoragePaths:
    """The locations of podman's images and containers.

    `root` is podman's `--root` directory. It is on a tmpfs, and holds podman's database, its index files and
    the configuration of containers, which can contain Secrets. Symbolic links lead from there to the
    directories in `data`, which is on the disk.
    """

    root: Path
    data: Path

    @property
    def layers(self) -> Path:
        """The directory with the unpacked layers of images and the writable layers of containers."""
        return self.data / "layers"

    @property
    def volumes(self) -> Path:
        """The directory with the volumes that images declare."""
        return self.data / "volumes"

    @property
    def temporary(self) -> Path:
        """The directory for podman's temporary copies of compressed layers and archives."""
        return self.data / "tmp"

    @property
    def links(self) -> dict[Path, Path]:
        """The symbolic links in podman's root directory, with their targets on the disk."""
        return {
            self.root / "overlay": self.layers,
            self.root / "volumes": self.volumes,
            self.root / "tmp": self.temporary,
        }

    @property
    def metadata(self) -> Path:
        """The directory with manifests, image configurations and tar headers, named by their SHA-256."""
        return self.data / "metadata"

    @property
    def catalog(self) -> Path:
        """The list of the images and layers that are completely on the disk."""
        return self.data / "catalog"

    @property
    def removals(self) -> Path:
        """The directory with an empty file for each image that is being removed, named by its ID."""
        return self.data / "removals"

    @property
    def container_records(self) -> Path:
        """The file with a record of each container that has been started."""
        return self.data / "containers.log"

    @property
    def reserve(self) -> Path:
        """The directory that holds disk space for the time when the disk is full."""
        return self.data / "reserve"

    @property
    def unverified(self) -> Path:
        """The directory with an empty file for each layer that has not been read since the boot."""
        return self.root / "unverified"

    @property
    def suspected(self) -> Path:
        """The directory with the monotonic time at which a failure last caused each layer to be read."""
        return self.root / "suspected"

    @property
    def layer_index(self) -> Path:
        """Podman's list of layers."""
        return self.root / "overlay-layers" / "layers.json"

    @property
    def image_index(self) -> Path:
        """Podman's list of images and their names."""
        return self.root / "overlay-images" / "images.json"

    @property
    def bundles(self) -> Path:
        """The directory with podman's list of containers and their OCI configurations."""
        return self.root / "overlay-containers"

    def tar_headers(self, layer: str) -> Path:
        """Return the file with which podman can turn a layer back into its original tar file."""
        return self.layer_index.with_name(f"{layer}.tar-split.gz")

    def image_folder(self, image: str) -> Path:
        """Return the directory in which podman looks for an image's manifests and configuration."""
        return self.image_index.with_name(image)


def remove_shared_caches(var: Path = Path("/var")) -> None:
    """Remove the caches that podman writes outside its `--root`, unless another podman may use them."""
    shared = var / "lib/containers"
    # Loading an image creates these empty directories, even if podman's storage is elsewhere.
    for empty in ("storage/tmp", "storage"):
        with contextlib.suppress(OSError):
            (shared / empty).rmdir()
    if all(path.name in {"cache", "sigstore"} for path in shared.glob("*")):
        shutil.rmtree(shared / "cache", ignore_errors=True)
        (var / "cache/containers/short-name-aliases.conf.lock").unlink(missing_ok=True)
