"""Fills in the user, groups and environment of a container from its image, as containerd does.

The functions in this module do no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from edgekube.host.runtime.podman.images.users import Account
from edgekube.host.runtime.podman.translate import PODMAN_VARIABLES
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.json_types import JsonObject

DEFAULTED_VARIABLES = ("HOME", "HOSTNAME", *PODMAN_VARIABLES)
"""The environment variables that this backend sets or removes, unless the image or the pod sets them."""
MAX_VALUE_LENGTH = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageDefaults:
    """The image's USER, its values of DEFAULTED_VARIABLES, and the account of the container's user."""

    user: str
    env: Mapping[str, str]
    account: Account


def image_defaults(item: JsonObject, account: Account) -> ImageDefaults:
    """Extract the defaults from the response of GET /images/{name}/json."""
    entries = (entry.partition("=") for entry in item["Config"].get("Env") or ())
    env = {name: value[:MAX_VALUE_LENGTH] for name, _, value in entries if name in DEFAULTED_VARIABLES}
    return ImageDefaults(user=item["User"], env=env, account=account)


def with_image_defaults(spec: ContainerSpec, image: ImageDefaults) -> ContainerSpec:
    """Return the spec with an explicit user, all supplementary groups and the default environment."""
    account = image.account
    security = spec.security
    # Without an explicit user, podman omits the primary group from the supplementary groups.
    user = security.user or image.user or "0"
    if security.prefers_login_group and account.gid:
        user = f"{user.partition(':')[0]}:{account.gid}"
    # Podman ignores /etc/group if the user has an explicit group.
    groups = (*security.groups, *(account.groups if security.has_image_groups else ()))
    defaults = {"HOME": account.home, "HOSTNAME": spec.hostname, "TERM": "xterm" if spec.tty else ""}
    return replace(
        spec,
        security=replace(security, user=user, groups=groups),
        env={**{name: value for name, value in defaults.items() if value}, **image.env, **spec.env},
    )
