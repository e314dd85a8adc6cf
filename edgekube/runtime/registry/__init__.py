"""Downloads images from registries, resumes interrupted downloads and shares layers on the LAN.

Podman pulls from a temporary local registry (`pull_through`, which you should read first). That registry gets
each blob from the disk cache (`blobs`), from another node (`layer_exchange` and `layer_server`) or from the
real registry (`client`).

`reference` parses image names. `configuration` and `registries_yaml` read mirror and credential settings.
"""
