"""Validates the per-layer overrides in `[[parallelism.layers]]`."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import gcd

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.building import layer_has_attention
from rehearsal.simulator.planning.chosen_blocks import with_chosen_blocks
from rehearsal.simulator.planning.layer_settings import (
    layer_settings,
    layers_by_neurons,
    named_by,
    product_of,
)
from rehearsal.simulator.planning.rules.blocks import number_faults, unmatched_faults
from rehearsal.simulator.planning.rules.layer_divisions import layer_division_faults
from rehearsal.simulator.planning.rules.splits import WITHOUT_SCORES
from rehearsal.simulator.planning.tables.index import BatchSection, LayerSection, ParallelismSection
from rehearsal.simulator.planning.text.hints import choices
from rehearsal.simulator.planning.whole_layers import whole_layer_faults

_KEY = "parallelism.layers"


def layer_faults(
    parallelism: ParallelismSection, model: Model, batch: BatchSection | None, data: int | None
) -> Iterator[Fault]:
    """Faults in choices for layers of a model by name.

    Args:
        parallelism: with the choices.
        model: whose layers they name.
        batch: of the plan, if that is valid.
        data: d, replicas, if they come out even [1].
    """
    names = [*dict.fromkeys(layer.name for layer in model.counts if parallelism.layers)]
    for index, rule in enumerate(parallelism.layers):
        yield from _rule_faults(rule, f"{_KEY}[{index}]", names, model.name)
    uncounted = list(number_faults(parallelism, model))
    yield from uncounted
    if uncounted:
        return
    model = with_chosen_blocks(model, parallelism)
    yield from unmatched_faults(parallelism, model)
    yield from _recompute_faults(parallelism, model)
    yield from whole_layer_faults(parallelism, model)
    yield from layer_division_faults(parallelism, model)
    by_neurons = layers_by_neurons(parallelism, model)
    if not by_neurons:
        return
    wrong = list(_place_faults(parallelism, model, by_neurons))
    yield from wrong
    if not wrong:
        yield from _division_faults(parallelism, by_neurons, batch, data)


def _rule_faults(rule: LayerSection, key: str, names: list[str], model: str) -> Iterator[Fault]:
    """Faults in one table by itself."""
    if not any(fnmatchcase(name, rule.match) for name in names):
        problem = f"'{rule.match}' matches no layer of {model}"
        plain = rule.match.replace("*", "").replace("?", "")
        yield Fault(f"{key}.match", problem, choices(plain, names))
    is_by_neurons = rule.split == "neurons"
    for name in ("scheme", "updates"):
        if getattr(rule, name) is not None and not is_by_neurons:
            problem = 'applies only to layers with split = "neurons"'
            remedy = f'add split = "neurons", or remove {name}'
            yield Fault(f"{key}.{name}", problem, remedy)
    if is_by_neurons and rule.recompute is not None:
        problem = 'activation checkpointing is not supported for layers with split = "neurons"'
        yield Fault(f"{key}.recompute", problem, "remove recompute")
    if rule.scheme == "all-at-once" and rule.updates == "each-portion":
        problem = 'scheme = "all-at-once" has only one sub-batch to update after'
        remedy = 'set updates = "once", or scheme = "in-turn" or "in-slices"'
        yield Fault(f"{key}.updates", problem, remedy)


def _recompute_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Selective recomputation by name of layers without attention scores.

    Nor do layers recompute early, or not at all for one micro-batch, by themselves.
    """
    is_special = parallelism.recompute_early or not parallelism.recompute_all
    for index, rule in enumerate(parallelism.layers):
        named = named_by(rule, index, model)
        chosen = {layer_settings(parallelism, layer).recompute for layer in named}
        has_any = any(map(layer_has_attention, named))
        if rule.recompute == "selective" and "selective" in chosen and not has_any:
            problem = "selective checkpointing recomputes attention scores, but the matched"
            key = f"{_KEY}[{index}].recompute"
            remedy = f"allowed: {WITHOUT_SCORES}"
            yield Fault(key, f"{problem} layers store none", remedy)
        if rule.recompute is not None and is_special:
            name = "early" if parallelism.recompute_early else "all"
            problem = f"per-layer checkpointing cannot be combined with recompute_{name}"
            involves = (f"parallelism.recompute_{name}",)
            key = f"{_KEY}[{index}].recompute"
            yield Fault(key, problem, "remove one of them", involves=involves)


def _place_faults(
    parallelism: ParallelismSection, model: Model, by_neurons: tuple[Layer, ...]
) -> Iterator[Fault]:
    """Faults where layers cannot be split by neurons."""
    key = f"{_KEY}[{_index(parallelism, by_neurons[0])}]"
    alone = {"tensor": 1, "pipeline": 1, "context": 1, "zero": 0}
    for name, only in alone.items():
        degree = getattr(parallelism, name)
        if degree > only:
            problem = f'split = "neurons" requires pure data parallelism, but {name} = {degree}'
            involves = (f"parallelism.{name}",)
            yield Fault(f"{key}.split", problem, f"set {name} = {only}", involves=involves)
    for layer in by_neurons:
        if product_of(layer) is None:
            dense = [x.name for x in model.layers if product_of(x)]
            problem = (
                f'split = "neurons" requires a fully connected layer, and {layer.name} is not one'
            )
            remedy = f"fully connected layers: {', '.join(dict.fromkeys(dense)) or 'none'}"
            yield Fault(f"{key}.match", problem, remedy)
            return
    number = len(by_neurons)
    if number == len(model.layers):
        problem = f'split = "neurons" cannot apply to every layer of {model.name}'
        yield Fault(f"{key}.match", problem, "exclude the first layers from the pattern")
    elif model.layers[-number:] != by_neurons:
        later = next(x for x in reversed(model.layers) if x not in by_neurons)
        problem = (
            f"data-parallel layer {later.name} comes after model-parallel layer"
            f" {by_neurons[0].name}"
        )
        remedy = 'only the final layers can have split = "neurons"'
        yield Fault(f"{key}.match", problem, remedy)


def _division_faults(
    parallelism: ParallelismSection,
    by_neurons: tuple[Layer, ...],
    batch: BatchSection | None,
    data: int | None,
) -> Iterator[Fault]:
    """Faults where the replicas cannot divide, and choices that do not agree."""
    key = f"{_KEY}[{_index(parallelism, by_neurons[0])}]"
    rules = [layer_settings(parallelism, layer).neurons for layer in by_neurons]
    for name in ("scheme", "updates"):
        if len({getattr(rule, name) for rule in rules}) > 1:
            problem = 'differs between layers with split = "neurons"'
            yield Fault(f"{key}.{name}", problem, "use the same value for all such layers")
    if not data:
        return
    products = [product for layer in by_neurons if (product := product_of(layer))]
    common = gcd(*(product.columns for product in products))
    if common % data:
        uneven = next(product for product in products if product.columns % data)
        neurons = f"{uneven.columns} output features of {uneven.name}"
        problem = f"the {neurons} are not divisible by DP size {data}"
        remedy = f"the DP size must divide {common}"
        involves = ("parallelism.data", "cluster.nodes")
        yield Fault(f"{key}.split", problem, remedy, involves=involves)
    rule = rules[0]
    if batch and rule and rule.scheme == "in-slices" and batch.micro % data:
        problem = f"micro-batch size {batch.micro} is not divisible by DP size {data}"
        remedy = f"try micro = {-(-batch.micro // data) * data}"
        yield Fault(f"{key}.scheme", problem, remedy, involves=("batch.micro",))


def _index(parallelism: ParallelismSection, layer: Layer) -> int:
    """Index of the table that splits a layer by neurons."""
    rule = layer_settings(parallelism, layer).neurons
    return next(i for i, one in enumerate(parallelism.layers) if one is rule)
