"""A user's own graph, or a function that returns one, as the value of `topology` or `neighbors`."""

from __future__ import annotations

import json
import pickle
import random
from collections.abc import Mapping, Sequence
from numbers import Integral, Real
from typing import Any, get_args

from typing_extensions import override

from rehearsal.parsing.printable_text import replace_unprintable
from rehearsal.parsing.toml_section import OrParsed
from rehearsal.simulator.planning.sections.network_value_types import Topology
from rehearsal.simulator.planning.sections.value_types import NeighborGraph

GRAPH_KEYS = ("cluster.network.topology", "synchronization.neighbors")
_BUILT_IN_NAMES = frozenset({*get_args(Topology), *get_args(NeighborGraph), "none"})


class OwnGraph(str):  # noqa: SLOT000 - it has attributes
    """A graph that is its label as a string, so that reports and tables never list its edges.

    Fields:
        function: Returns the graph of `size` nodes. None for a fixed graph.
        texts: The edge tables as JSON, by size. Copies share them, so that each is drawn once.
    """

    function: Any = None
    size = 1
    texts: dict[int, str]

    @property
    def table(self) -> dict[str, Any]:
        """The graph as a plan file states it. It raises `ValueError` if the function fails."""
        if self.size not in self.texts:
            state = random.getstate()
            random.seed(0)  # for NetworkX's generators without a seed, so that processes agree
            try:
                self.texts[self.size] = _write_networkx(self.function(self.size))
            except Exception as error:  # noqa: BLE001 - the user's code
                raise ValueError(f"{self}({self.size}) gave no graph: {error!r}") from None
            finally:
                random.setstate(state)
        return {"name": str(self), **json.loads(self.texts[self.size])}

    @override
    def __eq__(self, other: object) -> bool:
        is_namesake = str(self) == str(other)
        return is_namesake and (not isinstance(other, OwnGraph) or self.table == other.table)

    __ne__ = object.__ne__
    __hash__ = str.__hash__

    @override
    def __getstate__(self) -> Any:
        import cloudpickle  # noqa: PLC0415 - unlike pickle, it takes lambdas

        return cloudpickle.dumps(vars(self))

    def __setstate__(self, state: bytes) -> None:
        """Restore the fields."""
        vars(self).update(pickle.loads(state))  # noqa: S301 - pickled above


def _new_graph(label: object, **fields: Any) -> OwnGraph:
    text = replace_unprintable(str(label), "")
    graph = OwnGraph(f"{text} graph" if text in _BUILT_IN_NAMES else text)
    vars(graph).update(fields)
    return graph


def _write_networkx(graph: Any) -> str:
    ids = {n: int(n) if isinstance(n, Integral) else str(n) for n in graph}
    ids |= {node: f"node {i}" for i, node in enumerate(graph) if " at 0x" in str(node)}

    def to_row(data: Mapping[Any, Any], *nodes: Any) -> list[Any]:
        scalars = {str(key): value for key, value in data.items() if isinstance(value, str | Real)}
        row: list[Any] = list(map(ids.get, nodes))
        if scalars:
            row.append(scalars)
        return row

    nodes = [to_row(data, n) if "kind" in data else ids[n] for n, data in graph.nodes.data()]
    edges = [to_row(data, a, b) for a, b, data in graph.edges.data()]
    table = {"directed": graph.is_directed(), "nodes": nodes, "edges": edges}
    return json.dumps(table, default=float)


def read_graph(value: Any) -> OwnGraph | None:
    """Return a NetworkX graph, an edge table or a function as an `OwnGraph`; None for others."""
    if callable(value):
        function = getattr(value, "func", value)  # of a `partial`
        name = getattr(function, "__name__", "function")
        if name == "<lambda>":  # the generator that it calls
            name = next((n for n in function.__code__.co_names if n.endswith("_graph")), "lambda")
        # Many generators refuse a single node.
        return _new_graph(name, function=value, texts={1: '{"nodes": [0], "edges": []}'})
    if isinstance(value, Mapping):
        text = json.dumps({key: value[key] for key in value if key != "name"}, default=str)
        return _new_graph(value.get("name") or "own graph", texts={1: text})
    if hasattr(value, "is_directed"):
        name = value.name or f"graph of {len(value)} nodes, {value.size()} edges"
        return _new_graph(name, texts={1: _write_networkx(value)})
    return value if isinstance(value, OwnGraph) else None


OrOwnGraph = OrParsed(read_graph, {"type": "object", "required": ["edges"]})


def with_size(value: Any, size: int) -> Any:
    """Return a function's graph of `size` nodes. Names and fixed graphs stay as they are."""
    is_function = getattr(value, "function", None)
    return _new_graph(value, **vars(value) | {"size": size}) if is_function else value


def number_namesakes(values: Sequence[Any]) -> list[Any]:
    """Return the values, in which different graphs with one label become `label #1` and so on."""
    graphs = dict.fromkeys((v, id(v.function)) for v in values if isinstance(v, OwnGraph))

    def number(graph: OwnGraph) -> OwnGraph:
        namesakes = [each for each in graphs if each[0] == str(graph)]
        index = namesakes.index((graph, id(graph.function)))
        return _new_graph(f"{graph} #{index + 1}", **vars(graph)) if namesakes[1:] else graph

    return [number(value) if isinstance(value, OwnGraph) else value for value in values]
