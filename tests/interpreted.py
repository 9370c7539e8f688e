"""Compiled modules in their interpreted form."""

from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path
from types import ModuleType


def interpreted(module: ModuleType) -> ModuleType:
    """Return a module without compilation; Cython can compile its Python source as it is."""
    name = module.__name__.rpartition(".")[2]
    source = Path(str(module.__file__)).with_name(f"{name}.py")
    spec = spec_from_loader(f"interpreted_{name}", SourceFileLoader(f"interpreted_{name}", str(source)))
    assert spec is not None
    assert spec.loader is not None
    found = module_from_spec(spec)
    spec.loader.exec_module(found)
    return found
