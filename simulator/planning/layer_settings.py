"""What a plan says of one layer: the first of its tables that matches and has the key.

[[parallelism.layers]]
match = "fc*"
split = "neurons"
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection
from rehearsal.simulator.planning.tables.value_types import ContextMethod, Recompute

T = TypeVar("T")


class LayerSettings(NamedTuple):
    """How one layer is divided, and what of it is computed again.

    Fields:
        expert: replicas that divide its experts [1].
        context: devices that divide its tokens [1].
        context_method: by which its attention meets keys and values of others.
        zero: states that the replicas divide, 0 to 3 of ZeRO.
        reshard: whether gathered parameters are dropped after forward.
        recompute: activations that are computed again in backward.
        neurons: table that has the replicas divide its neurons, if any does.
    """

    expert: int
    context: int
    context_method: ContextMethod
    zero: int
    reshard: bool
    recompute: Recompute
    neurons: LayerSection | None


def layer_settings(parallelism: ParallelismSection, layer: Layer) -> LayerSettings:
    """Settings of a layer: of the first table that has each, or else of all layers."""
    settings = LayerSettings(
        parallelism.expert_ranks,
        parallelism.context,
        parallelism.context_method,
        parallelism.zero,
        parallelism.reshard,
        parallelism.recompute,
        None,
    )
    if parallelism.layers:
        numbered = enumerate(parallelism.layers)
        tables = [table for place, table in numbered if holds(table, place, layer)]
        settings = _stated(tables, settings)
    # A portion of samples goes back at once, while all that it needs is there.
    if settings.neurons or (layer.recorded and not layer.recorded.can_recompute):
        return settings._replace(recompute="none")
    return settings


def _stated(tables: list[LayerSection], usual: LayerSettings) -> LayerSettings:
    """Settings with the values that some tables state."""
    split = next((table for table in tables if table.split is not None), None)
    return LayerSettings(
        expert=_first(tables, "expert", usual.expert),
        context=_first(tables, "context", usual.context),
        context_method=_first(tables, "context_method", usual.context_method),
        zero=_first(tables, "zero", usual.zero),
        reshard=_first(tables, "reshard", usual.reshard),
        recompute=_first(tables, "recompute", usual.recompute),
        neurons=split if split is not None and split.split == "neurons" else None,
    )


def _first(tables: Iterable[LayerSection], name: str, default: T) -> T:
    """First value of a key that is stated."""
    for table in tables:
        value: T | None = getattr(table, name)
        if value is not None:
            return value
    return default


def named_by(rule: LayerSection, place: int, model: Model) -> list[Layer]:
    """Layers of a model that a table is for, in order."""
    return [layer for layer in model.layers if holds(rule, place, layer)]


def holds(rule: LayerSection, place: int, layer: Layer) -> bool:
    """Whether a table, the `place`-th of a plan, holds for a layer."""
    if not fnmatchcase(layer.name, rule.match):
        return False
    return not rule.counts_blocks or place in layer.choices


def layers_by_neurons(parallelism: ParallelismSection, model: Model) -> tuple[Layer, ...]:
    """Layers whose neurons the replicas divide, in forward order."""
    if not parallelism.layers:
        return ()
    return tuple(layer for layer in model.layers if layer_settings(parallelism, layer).neurons)


def portion_rule(parallelism: ParallelismSection, model: Model) -> LayerSection | None:
    """Table by which layers split by neurons get their samples, if any."""
    layers = layers_by_neurons(parallelism, model)
    return layer_settings(parallelism, layers[0]).neurons if layers else None


def described(rule: LayerSection) -> str:
    """Table in words, such as `layers fc*: split neurons, scheme in-turn`."""
    which = {"match", "blocks", "stage_blocks"}
    said = rule.model_dump(exclude_none=True, exclude=which).items()
    numbers = [] if rule.blocks is None else [f"blocks {rule.blocks}"]
    if rule.stage_blocks is not None:
        numbers.append(f"blocks {rule.stage_blocks} of each stage")
    names = f"layers {rule.match}" + (f" ({', '.join(numbers)})" if numbers else "")
    values = (f"{key} {str(value).lower()}" for key, value in said)
    return f"{names}: {', '.join(values)}"


def product_of(layer: Layer) -> Linear | None:
    """The one matrix of a dense layer; None if it is no such layer.

    A dense layer has one matrix, applied to a whole sample, and no other parameters.
    """
    products = [op for op in layer.operators if op.parameters]
    if len(products) != 1 or not isinstance(products[0], Linear):
        return None
    return products[0] if products[0].rows == 1 else None
