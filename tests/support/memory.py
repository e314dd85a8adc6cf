"""Finds reference cycles, and data structures that grow.

Python frees an object as soon as its last reference is gone, unless the object is part of a reference cycle.
A cycle and everything that it refers to stay in memory until a garbage collection. The collector counts
objects instead of bytes, so a few cycles that refer to large buffers can use much memory.
"""

import asyncio
import gc
import logging
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, FunctionType, ModuleType

PROCESS_WIDE_TYPES = (type, ModuleType, CodeType, asyncio.AbstractEventLoop, logging.Logger)


@contextmanager
def reference_cycles() -> Iterator[Counter[str]]:
    """Yield a counter that receives the unreachable cycles among the objects that the block has created.

    The counter is filled when the block ends. Each key names the functions and classes of a cycle.
    """
    cycles = Counter[str]()
    # Without automatic collections, the youngest generation consists of the objects of the block.
    gc.collect(0)
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield cycles
        gc.collect(0)
        cycles.update(", ".join(sorted({*map(_name, cycle)})) for cycle in _cycles(gc.garbage))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def _name(obj: object) -> str:
    if isinstance(obj, FrameType):
        return f"{obj.f_code.co_qualname}()"
    return obj.__qualname__ if isinstance(obj, FunctionType) else type(obj).__qualname__


def _cycles(objects: Iterable[object]) -> Iterator[list[object]]:
    """Yield the strongly connected components of the references between objects (Kosaraju's algorithm)."""
    by_id = {id(each): each for each in objects}
    targets = {key: [*filter(by_id.__contains__, map(id, gc.get_referents(by_id[key])))] for key in by_id}
    sources = {key: [] for key in by_id}
    for key in by_id:
        for target in targets[key]:
            sources[target].append(key)
    unvisited = set(by_id)
    order = [key for start in by_id for key in _postorder(start, targets, unvisited)]
    unvisited = set(by_id)
    for start in reversed(order):
        component = [by_id[key] for key in _postorder(start, sources, unvisited)]
        if len(component) > 1 or (component and start in targets[start]):
            yield component


def _postorder(start: int, edges: Mapping[int, list[int]], unvisited: set[int]) -> Iterator[int]:
    """Visit the unvisited nodes that can be reached from `start`, and yield each after its successors."""
    stack = [(start, False)]
    while stack:
        node, is_expanded = stack.pop()
        if is_expanded:
            yield node
        elif node in unvisited:
            unvisited.remove(node)
            stack.append((node, True))
            stack.extend((each, False) for each in edges[node])


def container_sizes(*roots: object, ignored: Container[str] = ()) -> Counter[str]:
    """Count the entries of all dicts, sets and sequences that can be reached from `roots`.

    Args:
        ignored: The attributes and classes that are not followed.

    Returns:
        The number of entries by the attribute or coroutine that holds them, such as "Kubelet.workers".
    """
    sizes = Counter[str]()
    seen = set()
    pending = deque(("", root) for root in roots)
    while pending:
        owner, obj = pending.popleft()
        is_ignored = owner in ignored or type(obj).__name__ in ignored
        if is_ignored or id(obj) in seen or isinstance(obj, PROCESS_WIDE_TYPES):
            continue
        seen.add(id(obj))
        if isinstance(obj, CoroutineType | AsyncGeneratorType):
            owner = f"{obj.__qualname__}()"
        if isinstance(obj, dict | set | frozenset | list | tuple | deque):
            sizes[owner] += len(obj)
        if isinstance(obj, FunctionType):
            pending.append((owner, obj.__closure__))
        elif type(obj).__module__.startswith("edgekube.") and not isinstance(obj, tuple | dict):
            names = [*getattr(obj, "__dict__", ()), *getattr(obj, "__slots__", ())]
            pending.extend((f"{type(obj).__name__}.{name}", getattr(obj, name, None)) for name in names)
        else:
            pending.extend((owner, each) for each in gc.get_referents(obj))
    return sizes
