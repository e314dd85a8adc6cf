"""Builds and caches container images of real programs from Debian, conda-forge, PyPI and npm packages.

The images are not the published ones, but they have the same users, data directories and ports. So they work
with the manifests in examples/. Each image has one layer, which is a minimal Debian 13 with the program.
"""

import gzip
import hashlib
import json
import shlex
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.architecture import goarch
from tests.support import conda_forge
from tests.support.machines import images as debian
from tests.support.machines.images import cached, run

HOST_CA_FILE = "/etc/ssl/certs/ca-certificates.crt"
SEARCH_PATH = "/opt/app/bin:/usr/local/bin:/usr/sbin:/usr/bin"

# Home Assistant installs the libraries of an integration when it first needs them, but the lab is offline.
# So the image gets those of the integrations below, and of everything that they depend on.
HOME_ASSISTANT_SCRIPT = """
python3 -m venv /opt/app
pip install --no-cache-dir homeassistant==2026.2.3
cd /opt/app/lib/python3.13/site-packages/homeassistant
python3 -P - > /tmp/requirements.txt <<'END'
import json
from homeassistant.const import Platform
domains = ["analytics", "backup", "frontend", "hassio", "history", "mqtt", *Platform]
for domain in domains:
    manifest = json.load(open(f"components/{domain}/manifest.json"))
    domains += set(manifest.get("dependencies", [])) - set(domains)
    print(*manifest.get("requirements", []), sep="\\n")
END
pip install --no-cache-dir --constraint package_constraints.txt --requirement /tmp/requirements.txt
find /opt/app -path '*/hass_frontend/*' \\( -name '*.map' -o -name '*.br' -o -name '*.gz' \\) -delete
rm -r ../hass_frontend/frontend_es5
"""
POSTGRESQL_START_SCRIPT = """
PATH=/usr/lib/postgresql/17/bin:$PATH
if [ ! -d "$PGDATA" ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    initdb --data-checksums --auth-local=trust --auth-host=scram-sha-256 --pwfile=/tmp/password
    echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*'
"""


@dataclass(frozen=True, kw_only=True)
class Contents:
    """The files of an image. A changed value builds the image again.

    Attributes:
        packages: The Debian packages to install.
        build_packages: Debian packages that are removed again after `script` has run.
        conda_package: A package from conda-forge whose programs are copied to /usr/local/bin.
        script: Shell commands that run as root in the image, with the host's network.
    """

    packages: tuple[str, ...] = ()
    build_packages: tuple[str, ...] = ()
    conda_package: str = ""
    script: str = ""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    contents: Contents
    entrypoint: tuple[str, ...]
    user: str = ""


RECIPES = {
    "home-assistant": Recipe(
        contents=Contents(
            packages=("python3-venv", "libstdc++6", "libturbojpeg0", "tzdata"),
            build_packages=("g++", "python3-dev"),
            script=HOME_ASSISTANT_SCRIPT,
        ),
        entrypoint=("hass", "--config", "/config", "--skip-pip"),
    ),
    "mosquitto": Recipe(
        contents=Contents(packages=("mosquitto",)),
        entrypoint=("mosquitto", "-c", "/mosquitto/config/mosquitto.conf"),
    ),
    "node-exporter": Recipe(
        contents=Contents(packages=("prometheus-node-exporter",)),
        entrypoint=("prometheus-node-exporter",),
        user="nobody",
    ),
    "node-red": Recipe(
        contents=Contents(
            packages=("nodejs",),
            build_packages=("npm",),
            script="npm install --global --prefix /opt/app --cache /tmp/npm --no-audit node-red@4.1.18",
        ),
        entrypoint=("node-red", "--userDir", "/data", "flows.json"),
        user="1000:1000",
    ),
    "postgresql": Recipe(
        contents=Contents(packages=("postgresql-17",)),
        entrypoint=("sh", "-ec", POSTGRESQL_START_SCRIPT),
        user="postgres",
    ),
    "prometheus": Recipe(
        contents=Contents(packages=("prometheus",)), entrypoint=("prometheus",), user="nobody"
    ),
    "traefik": Recipe(contents=Contents(conda_package="traefik==3.7.1"), entrypoint=("traefik",)),
}


def build_image(name: str, recipe: Recipe | None = None) -> tuple[bytes, bytes]:
    """Return the OCI configuration and the gzipped layer of an image. The default recipe is in RECIPES."""
    recipe = recipe or RECIPES[name]
    folder = cached(f"app-{name}", recipe.contents, lambda path: _build_layer(recipe.contents, path))
    config = {
        "architecture": goarch(),
        "os": "linux",
        "config": {"Entrypoint": recipe.entrypoint, "Env": [f"PATH={SEARCH_PATH}"], "User": recipe.user},
        "rootfs": {"type": "layers", "diff_ids": [(folder / "diff-id").read_text()]},
    }
    return json.dumps(config).encode(), (folder / "layer.tar.gz").read_bytes()


def _build_layer(contents: Contents, folder: Path) -> None:
    hooks = []
    if contents.conda_package:
        hooks.append(f"sync-in {conda_forge.install(contents.conda_package)}/bin /usr/local/bin")
    if contents.script:
        # pip and npm trust the same CAs as the host, which may be behind a proxy that inspects TLS.
        trust = " ".join(
            f"{name}=/tmp/ca.crt" for name in ("PIP_CERT", "SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS")
        )
        shell = f'chroot "$1" env PATH={SEARCH_PATH} {trust} sh -ec {shlex.quote(contents.script)}'
        hooks += [f"upload {HOST_CA_FILE} /tmp/ca.crt", shell]
    if contents.build_packages:
        hooks.append(f'chroot "$1" apt-get purge --yes --autoremove {" ".join(contents.build_packages)}')
    folder.mkdir()
    layer = folder / "layer.tar.gz"
    run(
        "mmdebstrap",
        "--variant=apt",
        "--skip=output/dev",
        "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude=/usr/share/{each}/*" for each in ("locale", "doc", "info")),
        *(f"--include={package}" for package in (*contents.packages, *contents.build_packages)),
        *(f"--customize-hook={hook}" for hook in hooks),
        "trixie",
        layer,
        debian.Image("trixie").source(),
    )
    with gzip.open(layer) as content:
        (folder / "diff-id").write_text(f"sha256:{hashlib.file_digest(content, 'sha256').hexdigest()}")
