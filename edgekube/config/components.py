"""Name the built-in components that `--disable` turns off. The names are those of k3s."""

from collections.abc import Iterable

from edgekube.lib.errors import EdgekubeError

INGRESS = "traefik"
LOAD_BALANCER = "servicelb"
LOCAL_STORAGE = "local-storage"
METRICS_SERVER = "metrics-server"
COMPONENTS = (INGRESS, LOAD_BALANCER, LOCAL_STORAGE, METRICS_SERVER)


def parse_components(values: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted component names in the values of `--disable`, which are comma-separated lists.

    Raises:
        EdgekubeError: A name is not that of a component that can be disabled.
    """
    names = {name.strip() for value in values for name in value.split(",")} - {""}
    for name in sorted(names.difference(COMPONENTS)):
        raise EdgekubeError(f"--disable: {name} cannot be disabled. Choose from {', '.join(COMPONENTS)}")
    return tuple(sorted(names))
