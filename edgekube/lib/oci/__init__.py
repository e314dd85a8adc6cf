"""The formats of container images, which the CLI, the server and the agent all read.

Read `reference` and `manifests` first, which parse image names and manifests. `saved_images` reads image
archives, and `image_layout` converts them for a registry.
"""
