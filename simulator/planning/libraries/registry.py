"""Find the records of all training libraries and tools, and resolve a plan's traits from them."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from rehearsal.simulator.planning.libraries import families, tools
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.tool_record import Backend, RlTraits, Tool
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
TOOLS: dict[str, Tool] = {
    tool.name: tool
    for module in iter_modules(tools.__path__)
    for tool in import_module(f"{tools.__name__}.{module.name}").TOOLS
}
USUAL_LIBRARIES = ("fsdp", "megatron-recipe")
"""What a job whose plan names no library may run on: the first that can launch its layout."""
_TRAITS_WITHOUT_LIBRARY = Traits(
    defaults_to_fp32_gradients=True, moe_router=None, moe_dispatchers=("deepep", "nccl")
)


def find_backend(library: str | None, tool: str | None) -> Backend | None:
    """Return how a tool runs a library; None if it does not, or if either is unset."""
    return TOOLS[tool].backends.get(library) if tool and library else None


def resolve_rl_traits(library: str | None, tool: str | None) -> RlTraits:
    """Return the traits of the RL loop that runs a library."""
    return TOOLS[tool].rl if tool and find_backend(library, tool) else RlTraits()


def resolve_library(library: str, tool: str | None) -> Library:
    """Return a library's record, with the changes of the tool that runs it."""
    if tool and (backend := find_backend(library, tool)):
        return TOOLS[tool].extend(LIBRARIES[library], backend)
    return LIBRARIES[library]


@cache
def resolve_traits(library: str | None, framework: str, *, gradient_copies: bool = False) -> Traits:
    """Return the traits that these keys of `[training]` select."""
    traits = LIBRARIES[library].traits if library else _TRAITS_WITHOUT_LIBRARY
    if framework == "torch":
        traits = with_native_pytorch(traits)
        if not library:  # PyTorch itself never reads a loss
            traits = replace(traits, reads_each_loss=False)
    return with_gradient_copies(traits) if gradient_copies else traits
