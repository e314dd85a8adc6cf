"""Parses image references and normalizes them as the distribution project does.

The defaults are the docker.io registry, the library/ namespace and the latest tag.
"""

from dataclasses import dataclass

from edgekube.lib.net.hosts import is_loopback

DOCKER_HUB = "docker.io"
HUB_HOST = "registry-1.docker.io"
"""The host that serves the registry API of Docker Hub."""
DIGEST_TAG_PREFIX = "edgekube-digest-"
"""The start of the tags that stand for a digest on a node. They are never pulled from a registry."""
TEMPORARY_REPOSITORY = "edgekube-pull"


@dataclass(frozen=True, slots=True)
class ImageReference:
    """A parsed image reference with a tag, a digest or both. The digest takes precedence over the tag."""

    host: str
    path: str
    tag: str = ""
    digest: str = ""

    @property
    def repository(self) -> str:
        """The registry host and repository path, such as `docker.io/library/nginx`."""
        return f"{self.host}/{self.path}"

    @property
    def exact(self) -> str:
        """The image's full name, with the digest if there is one and otherwise with the tag."""
        return f"{self.repository}@{self.digest}" if self.digest else f"{self.repository}:{self.tag}"

    @property
    def as_tag(self) -> "ImageReference":
        """This reference with a reserved tag in place of its digest, if it has one."""
        tag = f"{DIGEST_TAG_PREFIX}{self.digest.replace(':', '-')}"[:128]
        return ImageReference(self.host, self.path, tag) if self.digest else self

    @property
    def as_digest(self) -> "ImageReference":
        """This reference with a digest in place of its reserved tag, if it has one."""
        digest = self.tag.removeprefix(DIGEST_TAG_PREFIX)
        return (
            self if digest == self.tag else ImageReference(self.host, self.path, "", digest.replace("-", ":"))
        )


def parse_reference(image: str) -> ImageReference:
    """Parse an image reference and fill in the defaults, regardless of registries.conf.

    For example, `grafana/grafana` becomes `docker.io/grafana/grafana:latest`.
    """
    name, _, digest = image.partition("@")
    host, _, path = name.partition("/")
    if not names_registry(name):
        host = DOCKER_HUB
        path = name
    if host in {DOCKER_HUB, f"index.{DOCKER_HUB}"}:
        host = DOCKER_HUB
        path = path if "/" in path else f"library/{path}"
    path, _, tag = path.partition(":")
    return ImageReference(host, path, tag or ("" if digest else "latest"), digest)


def canonical_host(host: str) -> str:
    """Return the form in which registry hosts are compared. All hosts of Docker Hub become `docker.io`."""
    host = host.lower()
    return DOCKER_HUB if host in {f"index.{DOCKER_HUB}", HUB_HOST} else host


def parse_server(server: str) -> tuple[str, str]:
    """Split a registry's name in a configuration file into its canonical host and a repository path.

    The scheme and the API version are dropped, so `https://index.docker.io/v1/` becomes `("docker.io", "")`.
    """
    host, _, path = server.rpartition("://")[2].partition("/")
    version, _, rest = path.partition("/")
    return canonical_host(host), rest if version in {"v1", "v2"} else path


def local_names(image: str) -> tuple[str, ...]:
    """Return the full names that a reference can mean among the images on a node.

    A reference without a registry means Docker Hub in Kubernetes, but `podman build` names its result
    `localhost/NAME`. So `myapp` can mean `docker.io/library/myapp:latest` or `localhost/myapp:latest`.
    """
    name = parse_reference(image).exact
    return (name,) if names_registry(image) else (name, parse_reference(f"localhost/{image}").exact)


def names_registry(image: str) -> bool:
    """Return whether an image reference starts with the host of a registry."""
    host, slash, _ = image.partition("/")
    return bool(slash) and ("." in host or ":" in host or host == "localhost" or host != host.lower())


def is_local_registry(host: str) -> bool:
    """Return whether a registry, given as HOST:PORT, runs on this machine's loopback interface.

    Such a registry may use plain HTTP, as with Docker and containerd. `localhost` without a port
    does not count, because podman uses that name for images that come from no registry.
    """
    name, _, port = host.rpartition(":")
    return port.isdecimal() and is_loopback(name.strip("[]"))


def is_temporary_name(image: str) -> bool:
    """Return whether a name is of the kind that an image has on a node until its pull is complete."""
    return image.startswith("127.0.0.1:") and parse_reference(image).path == TEMPORARY_REPOSITORY
