"""Reads which images the node accepts without a signature. See containers-policy.json(5)."""

from pathlib import Path, PurePosixPath

import msgspec

from edgekube.host.runtime.base import ImagePullError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.reference import ImageReference

POLICY_FILE = Path("/etc/containers/policy.json")
ACCEPT = "insecureAcceptAnything"
REJECT = "reject"


class Requirement(msgspec.Struct, frozen=True):
    """A condition for an image. Every type except ACCEPT and REJECT requires a signature."""

    type: str


class SignaturePolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The default requirements, and those for each transport and scope."""

    default: tuple[Requirement, ...]
    transports: dict[str, dict[str, tuple[Requirement, ...]]] = {}

    @property
    def accepts_everything(self) -> bool:
        """Whether no image is rejected or needs a signature."""
        scopes = (scope for transport in self.transports.values() for scope in transport.values())
        return all(rule.type == ACCEPT for scope in (self.default, *scopes) for rule in scope)

    def requirements(self, reference: ImageReference) -> set[str]:
        """Return the types of the requirements in the most specific scope that contains an image."""
        labels = reference.host.partition(":")[0].split(".")
        names = (
            *_scopes_with_host(reference),
            *(".".join(("*", *labels[start:])) for start in range(1, len(labels))),
            "",
        )
        scopes = self.transports.get("docker", {})
        rules = next((scopes[name] for name in names if name in scopes), self.default)
        return {rule.type for rule in rules} or {REJECT}

    def names_registry_of(self, reference: ImageReference) -> bool:
        """Return whether a scope contains an image and names its registry. A wildcard does not count."""
        return any(name in self.transports.get("docker", {}) for name in _scopes_with_host(reference))


def _scopes_with_host(reference: ImageReference) -> tuple[str, ...]:
    parents = PurePosixPath(reference.repository).parents[:-1]
    return (reference.exact, reference.repository, *map(str, parents))


def read_policy(file: Path) -> SignaturePolicy:
    """Read a policy. As in podman, ImagePullError is raised if it is missing or invalid."""
    try:
        return decode_json(file.read_bytes(), SignaturePolicy)
    except (OSError, MalformedData) as error:
        raise ImagePullError(f"cannot read {file}: {error}") from error
