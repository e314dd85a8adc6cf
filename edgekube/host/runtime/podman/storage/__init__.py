"""Keeps podman's images safe on a disk that loses unsynced data or changes stored data.

Podman does not sync the layers that it unpacks, and it cannot recover from damage to its own index files. Its
root directory is therefore on a tmpfs, and only large files are on the disk (see `paths`, which you should
read first).

After a pull, `image_store` syncs the new layers and then lists them in the `catalog`, each with a `checksum`.
At boot, it builds podman's `index` from the catalog and deletes everything that the catalog does not list.
`keeper` decides when to save, verify and repair images. `container_records` remembers the containers that
podman forgets at a reboot. `reserve` keeps podman working on a full disk. `layer_export` turns a layer back
into a tar file, which a delta needs as its base.
"""
