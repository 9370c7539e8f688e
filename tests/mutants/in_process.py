"""Removal of named rules from the modules of this process, for simulations that need a rule out of the way.

`make mutants` edits a copy of the checkout.  Here the same edit is compiled in memory, and the function that it
changes gets the new code for a while.  So the edit must lie within one function, in a module that is not compiled to C.
"""

import contextlib
import functools
import importlib
from collections.abc import Iterator
from inspect import CO_NEWLOCALS
from types import CodeType, FunctionType
from typing import Any

from tests.mutants.table import ROOT, Mutant, read_table


@functools.cache
def named_rules() -> dict[str, Mutant]:
    """Return the rows of `rules.toml` that have a name, by name."""
    return {mutant.name: mutant for mutant in read_table() if mutant.name}


@contextlib.contextmanager
def without(*names: str) -> Iterator[None]:
    """Remove rules within a `with` block or a decorated function.  Uses may be nested.  Raises BadEdit."""
    with contextlib.ExitStack() as stack:
        for name in names:
            function, intact, edited = _edit(name)
            assert function.__code__ in (intact, edited), f"{name} edits the same function as another removed rule"
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = edited
        yield


@functools.cache
def _edit(name: str) -> tuple[FunctionType, CodeType, CodeType]:
    """Return the function that has a rule, and its code with and without the rule."""
    mutant = named_rules()[name]
    path = ROOT / mutant.file
    versions = (_functions(compile(text, path, "exec")) for text in (path.read_text(), mutant.edited(ROOT)))
    # Later functions differ only in their line numbers.
    intact, edited = next((old, new) for old, new in zip(*versions, strict=True) if old != new)
    module = importlib.import_module(mutant.file.removesuffix(".py").replace("/", "."))
    found: Any = functools.reduce(getattr, intact.co_qualname.split("."), module)
    return getattr(found, "fget", found), intact, edited


def _functions(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of the functions and methods in the code of a module or class, in source order."""
    for inner in code.co_consts:
        # The code that evaluates a function's annotations precedes it, and changes with its last line number.
        if isinstance(inner, CodeType) and inner.co_name != "__annotate__":
            is_function = inner.co_flags & CO_NEWLOCALS and not inner.co_name.startswith("<generic parameters")
            yield from [inner] if is_function else _functions(inner)
