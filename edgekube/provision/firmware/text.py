"""Edits of the kernel command line, as words, and of config.txt, in marked blocks. All other bytes stay."""

import re
from collections.abc import Sequence

from edgekube.provision.steps import ProvisionError

ENCODING = "latin-1"
"""Maps every byte to a character and back."""
REPEATABLE = frozenset({"cgroup_enable", "systemd.wants"})
"""Parameters of which every occurrence counts."""
CONTRADICTS = {"cgroup_enable=memory": "cgroup_disable=memory"}


def words_of(cmdline: str) -> list[str]:
    """Return the words of the first line, the only one that the firmware reads; double quotes keep blanks."""
    return re.findall(r'(?:[^ \t"]|"[^"]*"?)+', _first_line(cmdline))


def value_of(cmdline: str, key: str) -> str:
    """Return the last value of a parameter, "" if it has none."""
    return dict(word.partition("=")[::2] for word in words_of(cmdline)).get(key, "")


def replace_words(cmdline: str, words: Sequence[str]) -> str:
    """Return the command line with these words instead of its own."""
    return (
        cmdline
        if list(words) == words_of(cmdline)
        else " ".join(words) + cmdline[len(_first_line(cmdline)) :]
    )


def with_words(cmdline: str, wanted: Sequence[str]) -> str:
    """Return a command line that has the wanted words, and none that says otherwise."""
    keys = {word.partition("=")[0] for word in wanted} - REPEATABLE
    contrary = {CONTRADICTS.get(word) for word in wanted}
    words = words_of(cmdline)
    # What follows `--` is for init, and the Imager's firstrun.sh cuts the line at systemd.run.
    ends = (at for at, word in enumerate(words) if word == "--" or re.match(r"systemd\.run=.*firstrun", word))
    end = next(ends, len(words))
    head = [w for w in words[:end] if w in wanted or not (w in contrary or w.partition("=")[0] in keys)]
    return replace_words(cmdline, [*head, *(word for word in wanted if word not in head), *words[end:]])


def block_of(config: str, owner: str) -> list[str]:
    """Return the lines of a marked block, none if there is no block; raises ProvisionError."""
    start, end = _span(config, owner)
    return config[start:end].strip().splitlines()[1:-1]


def with_block(config: str, owner: str, lines: Sequence[str]) -> str:
    """Return config.txt with `lines` in the owner's block, which is at the end if new; no lines: without the block."""
    start, end = _span(config, owner)
    newline = "\r\n" if "\r\n" in config else "\n"
    if lines:
        block = newline.join(["", f"# BEGIN {owner}", *lines, f"# END {owner}", ""])
    else:
        # What was appended since stands under the block's last filter.
        block = f"{newline}[all]{newline}" if config[end:].strip() else ""
    return config[:start] + block + config[end:]


def _span(config: str, owner: str) -> tuple[int, int]:
    marks = list(re.finditer(rf"(?:\r?\n)?^# (BEGIN|END) {owner}(?:\r?\n|\Z)", config, re.MULTILINE))
    if not marks:
        return len(config), len(config)
    if [mark[1] for mark in marks] != ["BEGIN", "END"]:
        raise ProvisionError(
            f'config.txt: "# BEGIN {owner}" and "# END {owner}" are no pair; remove that block'
        )
    return marks[0].start(), marks[1].end()


def _first_line(text: str) -> str:
    return re.split(r"[\r\n]", text, maxsplit=1)[0]
