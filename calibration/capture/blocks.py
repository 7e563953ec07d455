"""Find a module's blocks: the units of FSDP, checkpointing and pipelines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from torch import nn

from rehearsal.calibration.capture.errors import CaptureError

_LIST_MODULES = (nn.ModuleList, nn.Sequential)
_PARALLEL_LIST_NAMES = ("expert", "heads")
"""Substrings in the names of lists whose modules run in parallel, not in sequence."""


def find_blocks(root: nn.Module, classes: Collection[str] = ()) -> dict[str, nn.Module]:
    """Return the submodules that FSDP, checkpointing and pipelines treat as blocks, by path.

    They are the instances of `classes`. If that is empty, they are the non-leaf modules that are in
    a `ModuleList` or `Sequential`, or have a sibling of their class. If those hold under a fifth of
    the parameters, leaf modules with parameters are blocks too.

    Raises:
        CaptureError: no submodule has one of `classes`.
    """
    if classes:
        instances = dict(_iter_instances(root, "", classes))
        if missing := set(classes) - {type(submodule).__name__ for submodule in instances.values()}:
            available = sorted({type(submodule).__name__ for submodule in root.modules()})
            raise CaptureError(
                f"blocks: no submodule is a {', '.join(sorted(missing))}; the classes"
                f" are {', '.join(available)}"
            )
        return _without_tied_blocks(root, instances)
    repeated = dict(_iter_repeated_blocks(root, ""))
    if 5 * _num_parameters(nn.ModuleList(repeated.values())) >= _num_parameters(root):
        return _without_tied_blocks(root, repeated)
    return _without_tied_blocks(root, dict(_iter_leaves_and_repeated(root, "", repeated)))


def _without_tied_blocks(root: nn.Module, blocks: dict[str, nn.Module]) -> dict[str, nn.Module]:
    """Drop blocks that share a parameter with another module, as FSDP requires."""
    num_owners = Counter(
        id(parameter)
        for submodule in root.modules()
        for parameter in submodule.parameters(recurse=False)
    )
    return {
        path: block
        for path, block in blocks.items()
        if sum(num_owners[id(parameter)] for parameter in block.parameters())
        == sum(1 for submodule in block.modules() for _ in submodule.parameters(recurse=False))
    }


def _children_with_parameters(module: nn.Module, path: str) -> list[tuple[str, nn.Module]]:
    return [
        (f"{path}.{name}" if path else name, child)
        for name, child in module.named_children()
        if next(child.parameters(), None) is not None
    ]


def _num_parameters(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def _iter_instances(
    module: nn.Module, path: str, classes: Collection[str]
) -> Iterator[tuple[str, nn.Module]]:
    for name, child in _children_with_parameters(module, path):
        if type(child).__name__ in classes:
            yield name, child
        else:
            yield from _iter_instances(child, name, classes)


def _iter_leaves_and_repeated(
    module: nn.Module, path: str, repeated: Collection[str]
) -> Iterator[tuple[str, nn.Module]]:
    for name, child in _children_with_parameters(module, path):
        if name in repeated or (_is_leaf(child) and not _is_container(child)):
            yield name, child
        else:
            yield from _iter_leaves_and_repeated(child, name, repeated)


def _is_container(module: nn.Module) -> bool:
    """Return whether a module has no forward of its own."""
    return type(module).forward is nn.Module.forward


def _is_leaf(module: nn.Module) -> bool:
    """Return whether a module is a basic layer, possibly wrapped with LoRA."""
    return not _children_with_parameters(module, "") or hasattr(module, "base_layer")


def _iter_repeated_blocks(module: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
    named_children = _children_with_parameters(module, path)
    children = [(name, child) for name, child in named_children if not _is_leaf(child)]
    count_by_class = Counter(type(child) for _, child in children)
    count_by_signature = Counter(_signature(child) for _, child in children)
    is_list = isinstance(module, _LIST_MODULES)
    for name, child in children:
        if _is_container(child):
            yield from _iter_repeated_blocks(child, name)
        elif is_list:
            is_stage = count_by_signature[_signature(child)] == 1 and _contains_block_list(child)
            yield from _iter_repeated_blocks(child, name) if is_stage else [(name, child)]
        elif nested_blocks := list(_iter_repeated_blocks(child, name)):
            yield from nested_blocks
        elif count_by_class[type(child)] > 1:
            yield name, child


def _signature(module: nn.Module) -> tuple[object, ...]:
    return type(module), *(tuple(parameter.shape) for parameter in module.parameters())


def _contains_block_list(module: nn.Module) -> bool:
    """Return whether a module holds a `ModuleList` or `Sequential` of repeated blocks."""
    for name, submodule in module.named_modules():
        is_parallel = any(word in name for word in _PARALLEL_LIST_NAMES)
        if isinstance(submodule, _LIST_MODULES) and not is_parallel:
            children = _children_with_parameters(submodule, "")
            count_by_class = Counter(type(child) for _, child in children if not _is_leaf(child))
            if max(count_by_class.values(), default=0) > 1:
                return True
    return False
