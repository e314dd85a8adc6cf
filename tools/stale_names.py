"""Find names in docstrings, comments and documents that no longer exist in the code.

Run `python -m tools.stale_names` in the top directory. `make lint` does that too.

The check covers four kinds of references:

- Identifiers in backticks in docstrings and comments, such as `find_stale_names`.
- Exception names in docstrings and comments, with or without backticks.
- Parameter names in the `Args:` section of a docstring.
- Paths of Python files and dotted module names, in documents too.

An identifier exists if any Python file uses it in code or in a string. To mention a name from another
project, such as a Go function or a kernel constant, write it without backticks.
"""

import ast
import builtins
import gc
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

SOURCE_DIRECTORIES = ("edgekube", "hw_tests", "tests", "tools")
WORD = re.compile(r"\w+")
# The tokenize module is much slower than this pattern.
STRING_OR_COMMENT = re.compile(
    r"""(
        \#[^\n]*
        | "{3} (?: [^\\] | \\. )*? "{3}
        | '{3} (?: [^\\] | \\. )*? '{3}
        | " (?: [^"\\] | \\. )* "
        | ' (?: [^'\\] | \\. )* '
    )""",
    re.DOTALL | re.VERBOSE,
)
QUOTED_NAME = re.compile(r"`([A-Za-z_][\w.]*)(?:\(\))?`")
# Plain lowercase words in backticks are mostly commands and values, so they are not checked.
IDENTIFIER = re.compile(r"\w*_\w*|[A-Z][a-z]\w*")
EXCEPTION_NAME = re.compile(r"\b[A-Z][A-Za-z]+Error\b|(?<=\b[Rr]aise )[A-Z][a-z]+[A-Z]\w+")
FILE_PATH = re.compile(r"(?<![\w/.<>*-])(?:[\w-]+/)*\w+\.py\b")
MODULE_NAME = re.compile(r"(?<![\w/.-])edgekube(?:\.\w+){2,}")
DOCSTRING_SECTION = re.compile(r"^(Args|Raises):\n((?: .*\n?)+)", re.MULTILINE)
SECTION_ENTRY = re.compile(r"^ {4}\**([\w.]+):", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class Prose:
    """A docstring, a comment or one line of a document.

    Attributes:
        path: The file, relative to the top directory.
        line: The number of the first line.
        text: The text. A docstring has no quotes and no common indentation.
        parameters: The parameter names if this is a function's docstring, and otherwise None.
    """

    path: str
    line: int
    text: str
    parameters: frozenset[str] | None = None


@dataclass(frozen=True, order=True)
class Reference:
    """A name that a docstring, comment or document mentions, with its file and line."""

    path: str
    line: int
    name: str


def split_source(path: str, source: str) -> tuple[list[Prose], set[str]]:
    """Return the docstrings and comments of a Python file, and the words of all its other code."""
    prose = list(_docstrings(path, ast.parse(source)))
    docstring_lines = {docstring.line for docstring in prose}
    code = []
    line = 1
    # The pattern has one group, so the pieces alternate between other code and a string or comment.
    for index, piece in enumerate(STRING_OR_COMMENT.split(source)):
        if piece.startswith("#"):
            prose.append(Prose(path=path, line=line, text=piece))
        elif index % 2 == 0 or line not in docstring_lines:
            code.append(piece)
        line += piece.count("\n")
    return prose, set(WORD.findall(" ".join(code)))


def _docstrings(path: str, parent: ast.AST) -> Iterator[Prose]:
    """Yield the docstrings in a node and in its nested statements, including those of attributes."""
    has_docstrings = isinstance(parent, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
    for child in ast.iter_child_nodes(parent):
        match child:
            case ast.Expr(value=ast.Constant(value=str(text))) if has_docstrings:
                parameters = None
                if isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef):
                    nodes = ast.walk(parent.args)
                    parameters = frozenset(node.arg for node in nodes if isinstance(node, ast.arg))
                yield Prose(path=path, line=child.lineno, text=inspect.cleandoc(text), parameters=parameters)
            case ast.Expr() | ast.Assign() | ast.AnnAssign() | ast.Assert() | ast.Return() | ast.ImportFrom():
                pass  # Most statements are of these kinds, which cannot contain other statements.
            case ast.stmt() | ast.excepthandler() | ast.match_case():
                yield from _docstrings(path, child)


def find_stale_names(files: Mapping[str, str]) -> list[Reference]:
    """Return the references to names that do not exist, sorted by file and line.

    Args:
        files: The contents of all Python and Markdown files, by path relative to the top directory.
    """
    prose = []
    words = set(dir(builtins))
    path_suffixes = set()
    for path, content in files.items():
        if path.endswith(".py"):
            file_prose, file_words = split_source(path, content)
            prose += file_prose
            words |= file_words | set(WORD.findall(path))
            parts = path.split("/")
            path_suffixes.update("/".join(parts[start:]) for start in range(len(parts)))
        else:
            lines = enumerate(content.splitlines(), start=1)
            prose += [Prose(path=path, line=number, text=text) for number, text in lines]
    return sorted(
        {
            Reference(item.path, item.line, name)
            for item in prose
            for name in (*_missing_files(item, path_suffixes, words), *_missing_identifiers(item, words))
        }
    )


def _missing_files(prose: Prose, paths: set[str], words: set[str]) -> Iterator[str]:
    if ".py" not in prose.text and "edgekube." not in prose.text:
        return
    yield from (path for path in FILE_PATH.findall(prose.text) if path not in paths)
    for name in MODULE_NAME.findall(prose.text):
        parts = name.split(".")
        if f"edgekube/{parts[1]}/__init__.py" not in paths and not prose.path.endswith(".py"):
            # Documents also contain domain names and the name of the Ansible collection.
            continue
        prefixes = ["/".join(parts[:length]) for length in range(2, len(parts) + 1)]
        is_package = f"{prefixes[-1]}/__init__.py" in paths
        is_in_module = any(f"{prefix}.py" in paths for prefix in prefixes)
        if not is_package and not (is_in_module and words.issuperset(parts)):
            yield name


def _missing_identifiers(prose: Prose, words: set[str]) -> Iterator[str]:
    if not prose.path.endswith(".py"):
        return
    names = EXCEPTION_NAME.findall(prose.text)
    for quoted in QUOTED_NAME.findall(prose.text):
        names += [part for part in quoted.split(".") if IDENTIFIER.fullmatch(part)]
    for title, body in DOCSTRING_SECTION.findall(prose.text):
        entries = SECTION_ENTRY.findall(body)
        if title == "Raises":
            names += [entry.rpartition(".")[2] for entry in entries]
        elif prose.parameters is not None:
            yield from (entry for entry in entries if entry not in prose.parameters)
    yield from (name for name in names if name not in words)


def main() -> int:
    """Print the stale names of the project in the current directory, and return the exit status."""
    paths = [path for directory in SOURCE_DIRECTORIES for path in Path(directory).rglob("*.py")]
    paths += [*Path().glob("*.md"), *Path("docs").rglob("*.md")]
    references = find_stale_names({path.as_posix(): path.read_text() for path in paths})
    for reference in references:
        print(f"{reference.path}:{reference.line}: `{reference.name}` does not exist")
    return 1 if references else 0


if __name__ == "__main__":
    gc.disable()  # Syntax trees have no cycles, and scanning them takes as long as parsing.
    sys.exit(main())
