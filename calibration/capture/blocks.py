"""Finds a module's blocks: the units of FSDP, checkpointing and pipelines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from torch import nn

from rehearsal.calibration.capture.errors import CaptureError

_LISTS = (nn.ModuleList, nn.Sequential)
_SIDE_BY_SIDE = ("expert", "heads")
"""Words in the names of lists whose elements do not feed one another."""


def find_blocks(root: nn.Module, classes: Collection[str] = ()) -> dict[str, nn.Module]:
    """Blocks by path.

    They are the instances of `classes`. Without any, they are the composite elements
    of `ModuleList` and `Sequential` and the composite siblings of one class. If those
    hold less than a fifth of the parameters, all modules with parameters are blocks.

    Raises:
        CaptureError: no submodule has one of `classes`.
    """
    if classes:
        named = dict(_instances(root, "", classes))
        if missing := set(classes) - {type(each).__name__ for each in named.values()}:
            known = sorted({type(each).__name__ for each in root.modules()})
            raise CaptureError(
                f"blocks: no submodule is a {', '.join(sorted(missing))}; the classes"
                f" are {', '.join(known)}"
            )
        return _untied(root, named)
    repeated = dict(_repeated(root, ""))
    if 5 * _size(nn.ModuleList(repeated.values())) >= _size(root):
        return _untied(root, repeated)
    return _untied(root, dict(_with_parameters(root, "", repeated)))


def _untied(root: nn.Module, blocks: dict[str, nn.Module]) -> dict[str, nn.Module]:
    """Blocks that share no parameter with another module: FSDP cannot wrap those."""
    holders = Counter(id(p) for m in root.modules() for p in m.parameters(recurse=False))
    return {
        path: block
        for path, block in blocks.items()
        if sum(holders[id(p)] for p in block.parameters())
        == sum(1 for m in block.modules() for _ in m.parameters(recurse=False))
    }


def _children(module: nn.Module, path: str) -> list[tuple[str, nn.Module]]:
    return [
        (f"{path}.{name}" if path else name, child)
        for name, child in module.named_children()
        if next(child.parameters(), None) is not None
    ]


def _size(module: nn.Module) -> int:
    return sum(each.numel() for each in module.parameters())


def _instances(
    module: nn.Module, path: str, classes: Collection[str]
) -> Iterator[tuple[str, nn.Module]]:
    for name, child in _children(module, path):
        if type(child).__name__ in classes:
            yield name, child
        else:
            yield from _instances(child, name, classes)


def _with_parameters(
    module: nn.Module, path: str, repeated: Collection[str]
) -> Iterator[tuple[str, nn.Module]]:
    for name, child in _children(module, path):
        if name in repeated or (_is_leaf(child) and not _is_container(child)):
            yield name, child
        else:
            yield from _with_parameters(child, name, repeated)


def _is_container(module: nn.Module) -> bool:
    """Whether a module has no forward of its own."""
    return type(module).forward is nn.Module.forward


def _is_leaf(module: nn.Module) -> bool:
    """Whether a module is a plain layer, perhaps wrapped with LoRA adapters."""
    return not _children(module, "") or hasattr(module, "base_layer")


def _repeated(module: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
    children = [each for each in _children(module, path) if not _is_leaf(each[1])]
    classes = Counter(type(child) for _, child in children)
    copies = Counter(_signature(child) for _, child in children)
    is_list = isinstance(module, _LISTS)
    for name, child in children:
        if _is_container(child):
            yield from _repeated(child, name)
        elif is_list:
            is_stage = copies[_signature(child)] == 1 and _has_stack(child)
            yield from _repeated(child, name) if is_stage else [(name, child)]
        elif inner := list(_repeated(child, name)):
            yield from inner
        elif classes[type(child)] > 1:
            yield name, child


def _signature(module: nn.Module) -> tuple[object, ...]:
    return type(module), *(tuple(each.shape) for each in module.parameters())


def _has_stack(module: nn.Module) -> bool:
    """Whether a module contains a list with several composite modules of one class."""
    for name, inner in module.named_modules():
        if isinstance(inner, _LISTS) and not any(w in name for w in _SIDE_BY_SIDE):
            composite = (type(c) for _, c in _children(inner, "") if not _is_leaf(c))
            if max(Counter(composite).values(), default=0) > 1:
                return True
    return False
