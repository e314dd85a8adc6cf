"""Edit the arguments of a kernel command line and the marked blocks of config.txt.

All other bytes are preserved. The functions in this module do no I/O.
"""

import re
from collections.abc import Sequence

from edgekube.install.steps import ProvisionError

ENCODING = "latin-1"
"""An encoding that round-trips every byte."""
REPEATABLE = frozenset({"cgroup_enable", "systemd.wants"})
"""The kernel parameters that may appear several times, with each occurrence taking effect."""
CONTRADICTS = {"cgroup_enable=memory": "cgroup_disable=memory"}


def words_of(cmdline: str) -> list[str]:
    """Split the first line of cmdline.txt into kernel arguments.

    The firmware ignores all other lines. Spaces inside double quotes do not split an argument.
    """
    return re.findall(r'(?:[^ \t"]|"[^"]*"?)+', _first_line(cmdline))


def value_of(cmdline: str, key: str) -> str:
    """Return the last value of a kernel parameter, or "" if it is not set."""
    return dict(word.partition("=")[::2] for word in words_of(cmdline)).get(key, "")


def replace_words(cmdline: str, words: Sequence[str]) -> str:
    """Return the kernel command line with its arguments replaced by `words`."""
    return (
        cmdline
        if list(words) == words_of(cmdline)
        else " ".join(words) + cmdline[len(_first_line(cmdline)) :]
    )


def with_words(cmdline: str, required: Sequence[str]) -> str:
    """Add the required arguments to a kernel command line, and remove conflicting arguments."""
    keys = {word.partition("=")[0] for word in required} - REPEATABLE
    conflicting = {CONTRADICTS.get(word) for word in required}
    words = words_of(cmdline)
    # Arguments after `--` belong to init, and Raspberry Pi Imager's firstrun.sh truncates the line at
    # systemd.run.
    ends = (
        index
        for index, word in enumerate(words)
        if word == "--" or re.match(r"systemd\.run=.*firstrun", word)
    )
    end = next(ends, len(words))
    head = [w for w in words[:end] if w in required or not (w in conflicting or w.partition("=")[0] in keys)]
    return replace_words(cmdline, [*head, *(word for word in required if word not in head), *words[end:]])


def block_of(config: str, owner: str) -> list[str]:
    """Return the lines of config.txt between the comments "# BEGIN <owner>" and "# END <owner>".

    Return [] if config.txt has no such block.

    Raises:
        ProvisionError: The BEGIN and END markers do not match.
    """
    start, end = _span(config, owner)
    return config[start:end].strip().splitlines()[1:-1]


def with_block(config: str, owner: str, lines: Sequence[str]) -> str:
    """Return config.txt with the contents of one marked block replaced.

    Args:
        config: The text of config.txt.
        owner: The name in the block's BEGIN and END markers. A new block is appended at the end.
        lines: The new contents. If empty, the block is removed.
    """
    start, end = _span(config, owner)
    newline = "\r\n" if "\r\n" in config else "\n"
    if lines:
        block = newline.join(["", f"# BEGIN {owner}", *lines, f"# END {owner}", ""])
    else:
        # Lines that were appended after the block rely on its final [all] filter.
        block = f"{newline}[all]{newline}" if config[end:].strip() else ""
    return config[:start] + block + config[end:]


def _span(config: str, owner: str) -> tuple[int, int]:
    marks = list(re.finditer(rf"(?:\r?\n)?^# (BEGIN|END) {owner}(?:\r?\n|\Z)", config, re.MULTILINE))
    if not marks:
        return len(config), len(config)
    if [mark[1] for mark in marks] != ["BEGIN", "END"]:
        raise ProvisionError(
            f'config.txt: "# BEGIN {owner}" and "# END {owner}" are not a matching pair; remove that block'
        )
    return marks[0].start(), marks[1].end()


def _first_line(text: str) -> str:
    return re.split(r"[\r\n]", text, maxsplit=1)[0]
