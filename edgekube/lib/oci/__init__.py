"""The formats of container images, which the CLI, the server and the agent all read.

Read `reference` and `manifests` first, which parse image names and manifests. `image_layout` and
`saved_images` handle image archives.
"""
