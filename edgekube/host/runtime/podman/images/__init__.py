"""Manages the images of the podman backend.

Read `manager` first. It hands pulls to `pull`, which downloads through the `registry` package. `mounts` and
`users` read files from images before a container is created. `deltas` rebuilds the layers of a pushed
image from those of its previous version. `worker` limits the memory of each pull and load.
`staging` keeps a pulled image from affecting any other image. `verification` lets podman check signatures.
"""
