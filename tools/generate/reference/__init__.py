"""Generate the reference of settings, annotations, conditions, events and metrics in docs/reference.

The code determines which items a page lists. The descriptions of settings and metrics are their help texts.
The other descriptions are in the TOML files of this package, so that they use no memory on a board. The
generator fails if an item has no description, or if a description belongs to no item.

The prose of a page is written by hand. Only the text between the lines `<!-- generated: NAME -->` and
`<!-- end -->` is replaced. Read `source.py` to see how items are found.
"""

from pathlib import Path

from tools.generate.reference import (
    annotations,
    conditions,
    configuration,
    coverage,
    events,
    metrics,
    problems,
)
from tools.generate.reference.pages import fill
from tools.generate.reference.source import Source


def generate(repository: Path) -> dict[str, bytes]:
    """Return the up-to-date pages, keyed by their paths in the repository.

    Raises:
        IncompleteReference: The descriptions do not match the code.
    """
    source = Source(repository / "edgekube")
    pages = {
        "docs/reference/annotations.md": annotations.blocks(source),
        "docs/reference/conditions.md": conditions.blocks(source),
        "docs/reference/problems.md": problems.blocks(source, repository),
        "docs/reference/configuration.md": configuration.blocks(),
        "docs/reference/events.md": events.blocks(source),
        "docs/reference/metrics.md": metrics.blocks(source),
        "docs/reference/status-checks.md": coverage.blocks(),
    }
    return {path: fill((repository / path).read_text(), blocks).encode() for path, blocks in pages.items()}
