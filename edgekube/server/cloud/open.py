"""Open a cloud provider by URL.

Providers are registered as entry points in the group `edgekube.cloud`, named after their URL scheme.
"""

from importlib.metadata import entry_points

from edgekube.server.cloud.base import CloudError, CloudProvider

OPENERS = "edgekube.cloud"


def open_cloud(url: str) -> CloudProvider:
    """Create the cloud provider that a URL such as `edge://` selects.

    Raises:
        CloudError: No provider is installed for the URL's scheme, or the URL is invalid.
    """
    scheme = url.partition(":")[0]
    found = entry_points(group=OPENERS, name=scheme)
    if not found:
        known = ", ".join(sorted(entry_points(group=OPENERS).names)) or "none"
        raise CloudError(f"{url}: no cloud provider is called {scheme!r}. Available providers: {known}")
    cloud: CloudProvider = next(iter(found)).load()(url)
    return cloud
