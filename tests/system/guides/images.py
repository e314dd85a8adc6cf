"""Builds the stand-in images that the simulated Docker Hub serves to the guides. All contain only busybox."""

import re
import shutil
from pathlib import Path

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib.architecture import goarch
from tests.support import guides
from tests.support.machines.images import run

WEB_ROOT = "usr/share/nginx/html"
MISSING_TAG = "lastest"
"""The typo with which a guide provokes a failed pull."""
COMMANDS = {
    "alpine": ("sh",),
    "busybox": ("sh",),
    "nginx": ("sh", "-c", f"trap exit TERM; httpd -f -vv -p 80 -h /{WEB_ROOT} & wait"),
}
WELCOME_PAGE = b"""\
<!DOCTYPE html>
<html>
<head>
<title>Welcome to nginx!</title>
</head>
<body>
<h1>Welcome to nginx!</h1>
</body>
</html>
"""


def stand_ins(folder: Path) -> dict[str, Path]:
    """Write the image archives, and return them by name, with every tag that a guide uses."""
    busybox = Path(shutil.which("busybox"))
    text = "".join(page.read_text() for page in guides.pages())
    images = {}
    for name, command in COMMANDS.items():
        archive = folder / f"{name}.tar"
        write_archive(
            archive,
            f"localhost/{name}:latest",
            binary=busybox,
            applets=[applet for applet in run(busybox, "--list").split() if applet != "busybox"],
            files={f"{WEB_ROOT}/index.html": WELCOME_PAGE, "tmp": ArchiveEntry(mode=0o1777)},
            command=command,
            architecture=goarch(),
        )
        tags = {"latest", *re.findall(rf"\b{name}:(\w[\w.-]*\w|\w)", text)} - {MISSING_TAG}
        images |= {f"library/{name}:{tag}": archive for tag in sorted(tags)}
    return images
