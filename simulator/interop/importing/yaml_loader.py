"""Read YAML with PyYAML's safe loader, within limits on size and alias expansion."""

from __future__ import annotations

import re
from typing import Any

import yaml

from rehearsal.simulator.errors import PlanError, PlanIssue

_MAX_CHARACTERS = 200_000
_PLACEHOLDER = re.compile(r"\{\{ *([\w.]+) *\}\}")
_MAX_VALUES = 50_000


def read_yaml(text: str, source: str) -> Any:
    """Return the content of a YAML document.

    Raises:
        PlanError: If it is invalid, has a tag that constructs objects, or is too large.
    """
    try:
        return _load(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        issue = PlanIssue("file", f"is not valid YAML: {error.problem}", "", line, column)
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError) as error:
        # The constructors of tagged scalars raise Python's own errors.
        reason = str(error).partition("\n")[0]
        issue = PlanIssue("file", f"cannot be read as YAML: {reason}", "", 1, 1)
    raise PlanError([issue], source)


def _load(text: str) -> Any:
    if len(text) > _MAX_CHARACTERS:
        raise ValueError(f"it has more than {_MAX_CHARACTERS:,} characters")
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


def _expanded_size(node: yaml.Node, size_by_id: dict[int, int]) -> int:
    """Return the number of values under a node if every alias were expanded."""
    if id(node) not in size_by_id:
        size_by_id[id(node)] = _MAX_VALUES  # a node that contains itself exceeds the limit
        children: list[yaml.Node] = []
        if isinstance(node, yaml.MappingNode):
            children = [child for pair in node.value for child in pair]
        elif isinstance(node, yaml.SequenceNode):
            children = node.value
        node_size = 1 if children else 1 + len(node.value) // 100
        size_by_id[id(node)] = node_size + sum(
            _expanded_size(child, size_by_id) for child in children
        )
    if size_by_id[id(node)] > _MAX_VALUES:
        raise ValueError(f"its aliases expand to more than {_MAX_VALUES:,} values")
    return size_by_id[id(node)]
