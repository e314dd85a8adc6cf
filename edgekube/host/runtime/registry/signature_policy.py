"""Reads which images the node accepts without a signature. See containers-policy.json(5)."""

from pathlib import Path, PurePosixPath

import msgspec

from edgekube.host.runtime.base import ImagePullError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import ImageReference

POLICY_FILE = Path("/etc/containers/policy.json")
ACCEPT = "insecureAcceptAnything"
REJECT = "reject"
"""Every type of requirement except ACCEPT and REJECT requires a signature."""


class SignaturePolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The default requirements, and those for each transport and scope."""

    default: tuple[JsonObject, ...]
    transports: dict[str, dict[str, tuple[JsonObject, ...]]] = {}

    @property
    def accepts_everything(self) -> bool:
        """Whether no image is rejected or needs a signature."""
        scopes = (scope for transport in self.transports.values() for scope in transport.values())
        return all(rule.get("type") == ACCEPT for scope in (self.default, *scopes) for rule in scope)

    def rules(self, reference: ImageReference) -> tuple[JsonObject, ...]:
        """Return the requirements in the most specific scope that contains an image."""
        scopes = self.transports.get("docker", {})
        return next((scopes[name] for name in scopes_of(reference) if name in scopes), self.default)

    def requirements(self, reference: ImageReference) -> set[str]:
        """Return the types of the requirements for an image."""
        return {str(rule.get("type")) for rule in self.rules(reference)} or {REJECT}


def scopes_of(reference: ImageReference) -> tuple[str, ...]:
    """Return the names of all scopes that contain an image, starting with the most specific one."""
    parents = PurePosixPath(reference.repository).parents[:-1]
    labels = reference.host.partition(":")[0].split(".")
    wildcards = (".".join(("*", *labels[start:])) for start in range(1, len(labels)))
    return (reference.exact, reference.repository, *map(str, parents), *wildcards, "")


def read_policy(file: Path) -> SignaturePolicy:
    """Read a policy. As in podman, ImagePullError is raised if it is missing or invalid."""
    try:
        return decode_json(file.read_bytes(), SignaturePolicy)
    except (OSError, MalformedData) as error:
        raise ImagePullError(f"cannot read {file}: {error}") from error
