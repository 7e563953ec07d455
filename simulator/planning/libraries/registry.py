"""Find the records of all training libraries, and resolve a plan's traits from them."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from rehearsal.simulator.planning.libraries import families
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import (
    Traits,
    with_gradient_copies,
    with_native_pytorch,
)

LIBRARIES: dict[str, Library] = {
    library.name: library
    for module in iter_modules(families.__path__)
    for library in import_module(f"{families.__name__}.{module.name}").LIBRARIES
}
_TRAITS_WITHOUT_LIBRARY = Traits(defaults_to_fp32_gradients=True, moe_router=None)


@cache
def resolve_traits(library: str | None, framework: str, *, gradient_copies: bool = False) -> Traits:
    """Return the traits that these keys of `[training]` select."""
    traits = LIBRARIES[library].traits if library else _TRAITS_WITHOUT_LIBRARY
    if framework == "torch":
        traits = with_native_pytorch(traits)
    return with_gradient_copies(traits) if gradient_copies else traits
