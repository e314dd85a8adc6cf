"""Evaluates the syntax tree of a CEL expression (CEL language definition, "Evaluation").

Every node costs one step of the work budget, and every operation charges the memory that it allocates.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import itemgetter
from typing import Any

from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.cel.metering import MAX_ERROR_LENGTH, call_metered
from edgekube.api.cel.operators import OPERATORS
from edgekube.api.cel.parser import CONDITIONAL, INDEX_OPERATORS, Node
from edgekube.api.cel.undeclared_variables import TYPES
from edgekube.api.cel.values import (
    VALUE_BYTES,
    CelError,
    OptionalValue,
    TypeValue,
    UInt,
    measure,
    no_overload,
)
from edgekube.lib.work_budget import WorkBudget

Scope = Mapping[str, Any]
Functions = Mapping[str, Callable[..., Any]]
SPECIAL_FUNCTIONS = frozenset({"has", "or", "orValue"})
"""The functions that do not always evaluate their arguments."""
_PROTOBUF_TYPES = {name: TypeValue(f"google.protobuf.{name}") for name in ("Duration", "Timestamp")}
_MISSING: Any = object()


class Evaluator:
    """Evaluates nodes of a syntax tree. `functions` are the additional functions of the caller."""

    def __init__(self, budget: WorkBudget, functions: Functions) -> None:
        self._budget = budget
        self._functions = functions

    def value(self, node: Node, scope: Scope) -> Any:
        """Return the value of a node. `scope` holds the value of each variable.

        Raises:
            CelError: The evaluation fails.
            BudgetExceeded: The evaluation exceeds the budget. No CEL operator can ignore this error.
        """
        self._budget.spend()
        if node.kind == "constant":
            return node.value
        if node.kind == "name":
            return scope[node.name] if node.name in scope else _type_named(node.name)
        if node.kind == "select":
            return self._select(node, self.value(node.parts[0], scope), key=node.name)
        if node.kind in {"call", "method"}:
            return (self._special_function if node.name in SPECIAL_FUNCTIONS else self._call)(node, scope)
        return self._macro(node, scope) if node.kind == "macro" else self._literal(node, scope)

    def condition(self, node: Node, scope: Scope) -> bool:
        """Return the value of a node that must be a bool."""
        memory_bytes = self._budget.memory_bytes
        try:
            value = self.value(node, scope)
        finally:
            # A bool cannot refer to any of the values that were created for it.
            self._budget.memory_bytes = memory_bytes
        if type(value) is not bool:
            raise CelError(f"expression must evaluate to a bool, but got {type(value).__name__}")
        return value

    def _optional(self, node: Node, scope: Scope) -> tuple[Any, ...]:
        value = self.value(node, scope)
        if type(value) is not OptionalValue:
            raise no_overload("optional", value)
        return value.values

    def _lookup(self, container: Any, key: Any) -> Any:
        if type(container) is OptionalValue:
            container = container.values[0] if container.values else None
        if type(container) is dict:
            return container[key] if OPERATORS["@in"](key, container, self._budget) else _MISSING
        if type(container) is list and (
            type(key) in {int, UInt} or (type(key) is float and key.is_integer())
        ):
            return container[int(key)] if 0 <= key < len(container) else _MISSING
        return _MISSING

    def _select(self, node: Node, container: Any, *, key: Any) -> Any:
        found = self._lookup(container, key)
        if node.optional or type(container) is OptionalValue:
            self._budget.allocate(VALUE_BYTES)
            return OptionalValue(() if found is _MISSING else (found,))
        if found is not _MISSING:
            return found
        if type(key) is str:
            raise CelError(f"no such key: {key[:MAX_ERROR_LENGTH]}")
        if not isinstance(key, (int, float)):
            raise no_overload("_[_]", container, key)
        raise CelError(f"{'index out of bounds' if type(container) is list else 'no such key'}: {key}")

    def _call(self, node: Node, scope: Scope) -> Any:
        name = node.name
        if name in {"_&&_", "_||_"}:
            return self._decide([(part, scope) for part in node.parts], decisive=name == "_||_")
        if name == "!_":
            return not self.condition(node.parts[0], scope)
        if name == CONDITIONAL:
            return self.value(node.parts[1 if self.condition(node.parts[0], scope) else 2], scope)
        arguments = [self.value(part, scope) for part in node.parts]
        if name in OPERATORS:
            return OPERATORS[name](*arguments, self._budget)
        if name in INDEX_OPERATORS:
            return self._select(node, arguments[0], key=arguments[1])
        return self._function(name, arguments)

    def _function(self, name: str, arguments: list[Any]) -> Any:
        function = self._functions.get(name) or FUNCTIONS.get(name)
        if function is None:
            raise CelError(f"undeclared reference to '{name}'")
        result = call_metered(name, function, arguments=arguments, budget=self._budget)
        if name in self._functions:
            self._budget.check_time()
        return result

    def _special_function(self, node: Node, scope: Scope) -> Any:
        if (node.kind, node.name) == ("call", "has"):
            field = node.parts[0]
            return self._lookup(self.value(field.parts[0], scope), field.name) is not _MISSING
        if node.name == "has" or len(node.parts) != 2:
            raise CelError(f"no such overload: {node.name} does not accept these arguments")
        if not (values := self._optional(node.parts[0], scope)):
            return self.value(node.parts[1], scope)
        return values[0] if node.name == "orValue" else OptionalValue(values)

    def _decide(self, conditions: Iterable[tuple[Node, Scope]], *, decisive: bool) -> bool:
        """Return `decisive` if any condition has that value, even if other conditions fail."""
        failure = ""
        for node, scope in conditions:
            try:
                if self.condition(node, scope) is decisive:
                    return decisive
            except CelError as error:
                failure = failure or str(error)
        if failure:
            raise CelError(failure)
        return not decisive

    def _literal(self, node: Node, scope: Scope) -> Any:
        self._budget.allocate(VALUE_BYTES * (1 + len(node.parts)))
        items = [
            self._optional(part.parts[0], scope)
            if part.kind == "optional_item"
            else (self.value(part, scope),)
            for part in node.parts
        ]
        if node.kind == "list":
            return [item for values in items for item in values]
        pairs = zip(items[::2], items[1::2], strict=True)
        return self._map((*key, *value) for key, value in pairs if value)

    def _map(self, entries: Iterable[tuple[Any, ...]]) -> dict[Any, Any]:
        result: dict[Any, Any] = {}
        for key, value in entries:
            self._budget.allocate(2 * VALUE_BYTES)
            if OPERATORS["@in"](key, result, self._budget):
                raise CelError("insert failed: key already exists")
            result[key] = value
        return result

    def _macro(self, node: Node, scope: Scope) -> Any:
        name = node.name
        body = node.parts[-1]
        if name == "bind":
            return self.value(body, {**scope, node.variables[0]: self.value(node.parts[0], scope)})
        if name in {"optMap", "optFlatMap"}:
            if not (values := self._optional(node.parts[0], scope)):
                return OptionalValue()
            inner: Scope = {**scope, node.variables[0]: values[0]}
            return OptionalValue(
                (self.value(body, inner),) if name == "optMap" else self._optional(body, inner)
            )
        scopes = self._iterations(node, scope, container=self.value(node.parts[0], scope))
        if name in {"all", "exists"}:
            return self._decide(((body, inner) for inner in scopes), decisive=name == "exists")
        if name in {"exists_one", "existsOne"}:
            return sum(self.condition(body, inner) for inner in scopes) == 1
        results = []
        is_filtered = name == "filter" or len(node.parts) > 2
        for inner in scopes:
            if not is_filtered or self.condition(node.parts[1], inner):
                self._budget.allocate(2 * VALUE_BYTES)
                results.append((inner[node.variables[0]], name == "filter" or self.value(body, inner)))
        return self._collect(name, results)

    def _iterations(self, node: Node, scope: Scope, *, container: Any) -> Iterator[Scope]:
        """Yield the scope for each iteration of a loop. It is valid only until the next iteration."""
        if type(container) not in {list, dict}:
            raise no_overload(node.name, container)
        inner = dict(scope)
        for key, item in container.items() if type(container) is dict else enumerate(container):
            inner[node.variables[-1]] = item
            if len(node.variables) == 2 or type(container) is dict:
                inner[node.variables[0]] = key
            yield inner

    def _collect(self, macro: str, results: list[tuple[Any, Any]]) -> Any:
        """Build the result of a loop from the first variable and the value of the body in each iteration."""
        if macro == "transformMap":
            return self._map(results)
        if macro == "filter":
            return [item for item, _ in results]
        values = [value for _, value in results]
        if macro == "transformMapEntry":
            if any(type(value) is not dict for value in values):
                raise CelError("no such overload: the body of transformMapEntry must be a map")
            return self._map(entry for value in values for entry in value.items())
        if macro != "sortBy":
            return values
        measure(values, self._budget)
        try:
            return [item for item, _ in sorted(results, key=itemgetter(1))]
        except TypeError as error:
            raise CelError("no such overload: the keys of sortBy cannot be compared") from error


def _type_named(name: str) -> Any:
    if name not in TYPES:
        raise CelError(f"no such attribute: {name}")
    return {"protobuf": _PROTOBUF_TYPES} if name == "google" else TypeValue(name)
