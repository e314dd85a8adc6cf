"""Computes the default `imagePullPolicy` of a container.

This module is separate from `api.defaults` so that the agent does not have to import that package.
"""


def default_pull_policy(image: str) -> str:
    """Return Always if the image has no digest and its tag is `latest` or missing, else IfNotPresent."""
    if not image or "@" in image:
        return "IfNotPresent"
    tag = image.rpartition("/")[2].partition(":")[2]
    return "Always" if tag in ("", "latest") else "IfNotPresent"
