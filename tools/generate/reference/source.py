"""Find names, such as the reasons of events, in the source code of edgekube.

The code is parsed and not imported, and only modules that contain a relevant word are parsed. Importing or
parsing the whole package would take several seconds.
"""

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

CAMEL_CASE = re.compile(r"[A-Z]+[a-z][A-Za-z*]*")
"""A reason or a condition type. An asterisk stands for a variable part."""
NOT_NAMES = frozenset({"True", "False", "Unknown", "Normal", "Warning"})
"""The statuses of conditions and the types of events, which stand beside their reasons in the code."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


class IncompleteReference(Exception):
    """The descriptions do not match the code. The message explains what to change."""


class Argument(NamedTuple):
    """An argument of a function, by its keyword and its position. The position is None if it has none."""

    keyword: str
    position: int | None = None


class Call(NamedTuple):
    """A call in the module at `path`. `caller` is the innermost function that contains it.

    `node` is None if the function is passed as a callback.
    """

    path: str
    name: str
    node: ast.Call | None
    caller: Function | None

    @property
    def location(self) -> str:
        """The module and the calling function, as in `api/cron.py:run`."""
        return f"{self.path}:{self.caller.name}" if self.caller else self.path

    def argument(self, wanted: Argument) -> ast.expr | None:
        """Return the expression that the call passes for an argument, or None if it passes none."""
        if self.node is None:
            return ast.Constant(...)
        for keyword in self.node.keywords:
            if keyword.arg == wanted.keyword:
                return keyword.value
        if wanted.position is None:
            return None
        for position, value in enumerate(self.node.args):
            if position == wanted.position or isinstance(value, ast.Starred):
                return value
        return None


class Source:
    """The modules of a package. Paths are relative to the package's folder, as in `api/cron.py`."""

    def __init__(self, package: Path) -> None:
        self.texts = {
            path.relative_to(package).as_posix(): path.read_text() for path in sorted(package.rglob("*.py"))
        }
        self._trees: dict[str, ast.Module] = {}
        self._calls: dict[str, list[Call]] = {}

    def tree(self, path: str) -> ast.Module:
        """Return the syntax tree of a module."""
        if path not in self._trees:
            self._trees[path] = ast.parse(self.texts[path])
        return self._trees[path]

    def calls(self, name: str, *, within: str = "") -> Iterator[Call]:
        """Yield the calls of all functions, methods and classes with a name, except those of loggers.

        A function with an underscore in its name also counts as called, with unknown arguments, where it is
        passed as a callback. Shorter names, such as `warning`, are too often those of variables.

        Args:
            name: The last part of the called name, such as "warning" for `self._events.warning(...)`.
            within: Search only the modules whose paths start with this text.
        """
        ending = "[(,)]" if "_" in name else r"\("
        mention = re.compile(rf"{name}(?<!\w{name})(?<!log\.{name})(?<!asyncio\.{name}){ending}")
        for path, text in self.texts.items():
            if path.startswith(within) and mention.search(text):
                if path not in self._calls:
                    self._calls[path] = list(_calls_below(self.tree(path), path, caller=None))
                yield from (call for call in self._calls[path] if call.name == name)

    def strings(self, path: str, value: ast.expr) -> list[str] | None:
        """Return the strings that an expression can have, or None if they depend on a variable.

        In an f-string, an asterisk replaces each part that is not constant.
        """
        match value:
            case ast.Constant(value=str(text)):
                return [text]
            case ast.IfExp(body=body, orelse=other):
                first = self.strings(path, body)
                second = self.strings(path, other)
                return first + second if first and second else None
            case ast.JoinedStr(values=parts):
                inner = (part.value if isinstance(part, ast.FormattedValue) else part for part in parts)
                return ["".join((self.strings(path, part) or ["*"])[0] for part in inner)]
            case ast.Name(id=name):
                return self._constant(path, name)
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                origin = self._imported(path, module)
                return self._constant(f"{'/'.join(filter(None, origin))}.py", name) if origin else None
        return None

    def names_in(self, location: str) -> set[str]:
        """Return the CamelCase strings in a module, or in a function or constant (`path:name`) of it.

        Strings that are only compared, or that are the keys of a dictionary, are left out.
        """
        path, _, name = location.partition(":")
        nodes = ast.walk(self.tree(path)) if path in self.texts else ()
        scopes = [node for node in nodes if _name_of(node) == name]
        if not scopes:
            raise IncompleteReference(f"{location} does not exist in the code.")
        found = {
            text for scope in scopes for value in _values(scope) for text in self.strings(path, value) or ()
        }
        return set(filter(CAMEL_CASE.fullmatch, found)) - NOT_NAMES

    def _constant(self, path: str, name: str) -> list[str] | None:
        if path not in self.texts or not name.isupper():
            return None
        for statement in self.tree(path).body:
            if isinstance(statement, ast.Assign | ast.AnnAssign) and _name_of(statement) == name:
                return self.strings(path, statement.value) if statement.value else None
        origin = self._imported(path, name)
        return self._constant(f"{origin[0]}.py", origin[1]) if origin else None

    def _imported(self, path: str, name: str) -> tuple[str, str] | None:
        """Return the path (without `.py`) from which a module imports a name, and its name there."""
        for statement in self.tree(path).body:
            if isinstance(statement, ast.ImportFrom) and statement.module:
                for alias in statement.names:
                    if (alias.asname or alias.name) == name:
                        return "/".join(statement.module.split(".")[1:]), alias.name
        return None


def passed_names(
    source: Source, functions: Mapping[str, Argument], *, indirect: Mapping[str, Sequence[str]], catalog: str
) -> dict[str, str]:
    """Return each string that the code passes to some functions, with one location that passes it.

    If a function passes on its own parameter, its callers in the same module are searched too.

    Args:
        source: The code to search.
        functions: The argument to look at, by the name of the function. A prefix such as `cli/status/`
            limits the search to a folder.
        indirect: For each location that passes a variable, the locations that define its values. They have
            the form that `Source.names_in` accepts. The list is empty if other calls already provide the
            values.
        catalog: The name of the file that contains `indirect`, for error messages.

    Raises:
        IncompleteReference: A call passes a variable, and `indirect` does not explain it.
    """
    found: dict[str, str] = {}
    variables = set()
    pending = [(name.rpartition("/")[2], each, name.rpartition("/")[0]) for name, each in functions.items()]
    for name, argument, module in pending:
        for call in source.calls(name, within=module):
            if (value := call.argument(argument)) is None:
                continue
            if texts := source.strings(call.path, value):
                found |= dict.fromkeys(filter(None, texts), call.location)
            elif call.caller and call.location not in indirect and (outer := _parameter(call.caller, value)):
                if (entry := (call.caller.name, outer, call.path)) not in pending:
                    pending.append(entry)
            else:
                variables.add(call.location)
    errors = [
        f"{location} passes a variable. List the locations that define its values "
        f"under [indirect] in {catalog}."
        for location in sorted(variables - indirect.keys())
    ]
    errors += [
        f"{location} no longer passes a variable. Remove it from [indirect] in {catalog}."
        for location in sorted(indirect.keys() - variables)
    ]
    if errors:
        raise IncompleteReference("\n".join(errors))
    return found | {
        name: location
        for locations in indirect.values()
        for location in locations
        for name in source.names_in(location)
    }


def _calls_below(node: ast.AST, path: str, *, caller: Function | None) -> Iterator[Call]:
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="log"))):
                continue
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
                yield Call(path, name, child, caller)
                for value in (*child.args, *(keyword.value for keyword in child.keywords)):
                    if "_" in (passed := getattr(value, "attr", None) or getattr(value, "id", "")):
                        yield Call(path, passed, None, caller)
        yield from _calls_below(child, path, caller=child if isinstance(child, Function) else caller)


def _parameter(function: Function, value: ast.expr) -> Argument | None:
    """Return the parameter of a function that an expression names, or None if it names none."""
    name = value.id if isinstance(value, ast.Name) else ""
    positional = [each.arg for each in function.args.args if each.arg != "self"]
    if name in positional:
        return Argument(name, positional.index(name))
    return Argument(name) if any(each.arg == name for each in function.args.kwonlyargs) else None


def _name_of(node: ast.AST) -> str | None:
    """Return the name that a node defines. It is "" for a module, and None if the node defines none."""
    match node:
        case ast.Module():
            return ""
        case (
            ast.FunctionDef(name=name)
            | ast.AsyncFunctionDef(name=name)
            | ast.Assign(targets=[ast.Name(id=name)])
            | ast.AnnAssign(target=ast.Name(id=name))
        ):
            return name
    return None


def _values(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the literals and names below a node, except for comparisons, keys and type annotations."""
    match node:
        case ast.Constant() | ast.JoinedStr() | ast.Name():
            yield node
        case ast.Compare() | ast.Subscript() | ast.arguments():
            pass
        case _:
            for child in node.values if isinstance(node, ast.Dict) else ast.iter_child_nodes(node):
                yield from _values(child)
