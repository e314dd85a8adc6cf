"""The table printer for PushedImages."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import NONE, Printer, columns, name, since, spec
from edgekube.lib.json_types import JsonObject


def pushed_image_cells(pushed: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PushedImage. The column Copies counts the servers that store the image."""
    image = spec(pushed)
    status = pushed.get("status", {})
    copies = status.get("copies", ())
    stored = sum(copy.get("digest") == image.get("digest") for copy in copies)
    return [
        name(pushed),
        image.get("image", ""),
        ",".join(image.get("platforms", ())) or NONE,
        f"{image.get('sizeBytes', 0) / 1e6:.1f}MB",
        f"{stored}/{len(copies) or 1}",
        since(image.get("pushedAt"), now),
        since(status["unusedSince"], now) if "unusedSince" in status else NONE,
        image.get("digest", ""),
    ]


PRINTERS = {
    "pushedimages.edgekube.io": Printer(
        columns("Image", "Platforms", "Size", "Copies", "Pushed", wide=("Unused", "Digest")),
        pushed_image_cells,
    )
}
