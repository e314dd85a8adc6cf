"""Compile mutants into a module, each behind a switch."""

import ast
import hashlib
import importlib.util
import re
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

import libcst
from mutmut.mutation import mutators

SWITCHES = "__mutation_switches__"
MESSAGE_CALL = re.compile(r"_?(log|logger)\.\w+|print", re.IGNORECASE)
HARMLESS_OPTIONS = {"daemon", "exist_ok", "ignore_errors", "missing_ok", "parents", "strict"}
OPPOSITES = {"all": "any", "any": "all", "min": "max", "max": "min"}
REMOVABLE = """
if not {switches}.is_on({number}):
    try:
        ...
    except Exception:
        {switches}.raised.add({number})
        raise
"""


@dataclass(frozen=True)
class Mutant:
    """One change to a module. `before` and `after` are the whole lines that it affects."""

    path: Path
    line: int
    function: str
    before: str
    after: str
    repetition: int = 0
    """The number of identical changes earlier in the function. One may be harmless while another is not."""

    @property
    def fingerprint(self) -> str:
        """A short hash that identifies the change in its module, even after its lines have moved."""
        text = "".join(f"{self.function}:{self.before}:{self.after}{self.repetition or ''}".split())
        return hashlib.sha256(text.encode()).hexdigest()[:6]

    def diff(self, note: str) -> str:
        removed = [f"-{line}" for line in self.before.splitlines()]
        added = [f"+{line}" for line in self.after.splitlines()]
        return "\n".join([f"@@ {self.path}:{self.line} {self.function}: {note}", *removed, *added])


class Switches:
    """The state that the mutated modules consult. A mutant's number is its index in `mutants`.

    Attributes:
        active: The mutant that is switched on.
        reached: The mutants that would have changed a value or skipped a statement.
        raised: The mutants that would have skipped a statement that raised an exception.
    """

    def __init__(self) -> None:
        self.mutants: list[Mutant] = []
        self.active: int | None = None
        self.reached: set[int] = set()
        self.raised: set[int] = set()

    def is_on(self, number: int) -> bool:
        self.reached.add(number)
        return number == self.active

    def force(self, number: int, forced: object, value: object) -> object:
        return forced if bool(value) != forced and self.is_on(number) else value


def is_condition(node: ast.AST | None) -> bool:
    """Return whether an expression is a truth value, unlike the default in `labels or {}`."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()) | ast.BoolOp(op=ast.And()):
            return True
        case ast.BoolOp(values=values):
            return any(map(is_condition, values))
    return False


def replacements(node: ast.expr) -> list[str]:
    """Return the source code of each expression that replaces `node` in a mutant."""
    match node:
        case ast.Constant(value=bool()):
            operator = mutators.operator_name
        case ast.BinOp(op=ast.Add() | ast.Sub() | ast.BitAnd()):
            operator = mutators.operator_swap_op
        case ast.Name(id=name, ctx=ast.Load()) if name in OPPOSITES:
            return [OPPOSITES[name]]
        case _:
            return []
    return [
        libcst.Module([]).code_for_node(new) for new in operator(libcst.parse_expression(ast.unparse(node)))
    ]


def is_message(node: ast.AST) -> bool:
    match node:
        case ast.Expr(value=ast.Call(func=function)):
            return bool(MESSAGE_CALL.fullmatch(ast.unparse(function)))
    return isinstance(node, ast.Raise | ast.Assert | ast.JoinedStr)


class Mutator(ast.NodeTransformer):
    """Add the mutants to the bodies of a module's functions."""

    def __init__(self, path: Path, switches: Switches) -> None:
        self._path = path
        self._lines = path.read_bytes().splitlines()
        self._switches = switches
        self._function: ast.FunctionDef | ast.AsyncFunctionDef | None = None
        self._forced: dict[ast.AST, set[bool]] = {}
        self._in_condition: set[ast.AST] = set()
        self._seen: Counter[str] = Counter()

    def visit(self, node):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            outer = self._function
            self._function = node
            node.body = [self.visit(statement) for statement in node.body]
            self._function = outer
            return node
        if self._function is None:
            return self.generic_visit(node)
        if isinstance(node, ast.keyword) and node.arg in HARMLESS_OPTIONS:
            return node
        if is_message(node) or isinstance(node, ast.pattern):
            return node
        self._find_conditions(node)
        if isinstance(node, ast.expr):
            return self._mutate_expression(node)
        match node:
            case ast.Expr(value=ast.Call() | ast.Await()) | ast.Delete():
                return self._make_removable(node)
            case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]) if self._function.name != "__init__":
                return self._make_removable(node)
        return self.generic_visit(node)

    def _find_conditions(self, node: ast.AST) -> None:
        match node:
            case ast.If(body=[*_, ast.Raise()]):
                # A mutant that rejects more requests breaks no safety rule.
                self._force(node.test, {False})
            case ast.If(body=body, orelse=[]) if all(map(is_message, body)):
                self._force(node.test, set())
            case ast.If() | ast.IfExp():
                self._force(node.test, {False, True})
            case ast.comprehension():
                for condition in node.ifs:
                    self._force(condition, {True})
            case ast.Return(value=ast.BoolOp() | ast.Call()) if (
                getattr(self._function.returns, "id", "") == "bool"
            ):
                self._force(node.value, {False, True})
            case _ if is_condition(node) and node not in self._in_condition:
                self._force(node, {False, True})

    def _force(self, condition: ast.expr, values: set[bool]) -> None:
        """Choose a constant for each clause that moves the condition's result toward one of `values`."""
        self._in_condition.add(condition)
        match condition:
            case ast.UnaryOp(op=ast.Not()):
                self._force(condition.operand, {not value for value in values})
            case ast.BoolOp():
                neutral = isinstance(condition.op, ast.And)
                self._forced[condition] = values - {neutral}
                for clause in condition.values:
                    compound = isinstance(getattr(clause, "operand", clause), ast.BoolOp)
                    self._force(clause, values if compound else values & {neutral})
            case _:
                self._forced[condition] = values

    def _mutate_expression(self, node: ast.expr) -> ast.expr:
        sources = replacements(node)
        result = self.generic_visit(node)
        for source in sources:
            choice = parse_at(
                node, f"({source}) if {SWITCHES}.is_on({self._add(node, source)}) else ..."
            ).value
            choice.orelse = result
            result = choice
        for value in sorted(self._forced.get(node, ())):
            call = parse_at(node, f"{SWITCHES}.force({self._add(node, str(value))}, {value})").value
            call.args.append(result)
            result = call
        return result

    def _make_removable(self, node: ast.stmt) -> ast.stmt:
        number = self._add(node, "pass")
        guard = parse_at(node, REMOVABLE.format(switches=SWITCHES, number=number))
        guard.body[0].body = [self.generic_visit(node)]
        return guard

    def _add(self, node: ast.expr | ast.stmt, source: str) -> int:
        lines = self._lines[node.lineno - 1 : node.end_lineno]
        after = lines[0][: node.col_offset].decode() + source + lines[-1][node.end_col_offset :].decode()
        before = b"\n".join(lines).decode()
        mutant = Mutant(self._path, node.lineno, self._function.name, before, after)
        self._switches.mutants.append(replace(mutant, repetition=self._seen[mutant.fingerprint]))
        self._seen[mutant.fingerprint] += 1
        return len(self._switches.mutants) - 1


def parse_at(original: ast.AST, source: str) -> ast.stmt:
    """Parse a statement, and give it the position of `original`."""
    statement = ast.parse(source).body[0]
    for node in ast.walk(statement):
        ast.copy_location(node, original)
    return statement


class MutatingImporter:
    """An entry of `sys.meta_path` that loads the given modules with their mutants."""

    def __init__(self, paths: list[Path], switches: Switches) -> None:
        self._switches = switches
        self._code = {}
        for path in paths:
            tree = Mutator(path, switches).visit(ast.parse(path.read_bytes()))
            self._code[".".join(path.with_suffix("").parts)] = compile(tree, path.absolute(), "exec")

    def find_spec(self, name, _path, _target=None):
        if name not in self._code:
            return None
        return importlib.util.spec_from_file_location(name, self._code[name].co_filename, loader=self)

    def create_module(self, _spec) -> None:
        return None

    def exec_module(self, module) -> None:
        setattr(module, SWITCHES, self._switches)
        exec(self._code[module.__name__], vars(module))
