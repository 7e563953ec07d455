"""Reads YAML with PyYAML's safe loader, within limits on size and alias expansion."""

from __future__ import annotations

import re
from typing import Any

import yaml

from rehearsal.simulator.errors import Fault, PlanError

_MOST_CHARACTERS = 200_000
_PLACEHOLDER = re.compile(r"\{\{ *([\w.]+) *\}\}")
_MOST_VALUES = 50_000


def read_yaml(text: str, source: str) -> Any:
    """The content of a YAML document.

    Raises:
        PlanError: it is invalid, has a tag that constructs objects, or is too large.
    """
    try:
        return _load(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        fault = Fault("file", f"is not valid YAML: {error.problem}", "", line, column)
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError) as error:
        # The constructors of tagged scalars raise Python's own errors.
        reason = str(error).partition("\n")[0]
        fault = Fault("file", f"cannot be read as YAML: {reason}", "", 1, 1)
    raise PlanError([fault], source)


def _load(text: str) -> Any:
    if len(text) > _MOST_CHARACTERS:
        raise ValueError(f"it has more than {_MOST_CHARACTERS:,} characters")
    try:
        return _parse(text)
    except yaml.MarkedYAMLError:
        if "{{" not in text:
            raise
    # A template: the importer warns of each unfilled value that it needs.
    return _parse(_PLACEHOLDER.sub(r"<\1>", text))


def _parse(text: str) -> Any:
    loader = yaml.SafeLoader(text)
    try:
        root = loader.get_single_node()
        if root is None:
            return None
        _expanded_size(root, {})  # before merge keys copy anything
        return loader.construct_document(root)
    finally:
        loader.dispose()


def _expanded_size(node: yaml.Node, sizes: dict[int, int]) -> int:
    """Number of values under a node if every alias were written out."""
    if id(node) not in sizes:
        sizes[id(node)] = _MOST_VALUES  # what a node that contains itself counts
        children: list[yaml.Node] = []
        if isinstance(node, yaml.MappingNode):
            children = [each for pair in node.value for each in pair]
        elif isinstance(node, yaml.SequenceNode):
            children = node.value
        own = 1 if children else 1 + len(node.value) // 100
        sizes[id(node)] = own + sum(_expanded_size(each, sizes) for each in children)
    if sizes[id(node)] > _MOST_VALUES:
        raise ValueError(f"its aliases expand to more than {_MOST_VALUES:,} values")
    return sizes[id(node)]
