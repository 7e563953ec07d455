"""A scaled model has the size that was asked for, keeps its traits, and resembles its relatives."""

from __future__ import annotations

from functools import cache
from itertools import pairwise, permutations

import pytest

from rehearsal import Plan, simulate
from rehearsal.models.catalogue import create_model
from rehearsal.models.size_scaling import scale_dimensions
from tests.models.size_trend_fit import fit_trend

FAMILIES = {
    "llama3": ("llama3.2-3b", "llama3-8b", "llama3-70b", "llama3-405b"),
    "qwen3": ("qwen3-4b", "qwen3-8b", "qwen3-14b", "qwen3-32b"),
}
PAIRS = [
    pair
    for names in FAMILIES.values()
    for pair in permutations(names, 2)
    if pair[1] != "llama3.2-3b"  # the promise starts at 4B
]


def scale(name: str, parameters: float):
    return create_model(name, scale_dimensions(create_model(name), parameters))


@cache
def predict_published(name: str):
    """Predict a model with FSDP and enough work per GPU that its shape decides the step."""
    is_huge = create_model(name).parameters > 100e9
    cluster = {"device": "h100", "nodes": 32 if is_huge else 8, "gpus_per_node": 8}
    layout = {"zero": 3, "recompute": "full", "tensor": 8 if is_huge else 1, "micro": 2}
    return simulate(Plan(model=name, sequence_length=4096, global_=128, **cluster, **layout))


@pytest.mark.parametrize(("source", "target"), PAIRS)
def test_one_size_of_a_family_gives_its_others(source, target):
    published = predict_published(target)
    scaled = simulate(published.plan.replace(name=source, parameters=published.parameters))
    assert published.status == scaled.status == "completed"
    assert scaled.parameters == pytest.approx(published.parameters, rel=0.05)
    assert scaled.step_time_s == pytest.approx(published.step_time_s, rel=0.1)


@pytest.mark.parametrize(("source", "target"), PAIRS)
def test_so_does_a_trend_that_is_fitted_without_both_families(source, target):
    published = predict_published(target)
    trend = fit_trend(left_out=(*FAMILIES,))
    dimensions = scale_dimensions(create_model(source), published.parameters, trend=trend)
    overrides = {f"model.{key}": value for key, value in {"name": source, **dimensions}.items()}
    scaled = simulate(published.plan.replace(overrides))
    assert scaled.parameters == pytest.approx(published.parameters, rel=0.05)
    assert scaled.step_time_s == pytest.approx(published.step_time_s, rel=0.1)


@pytest.mark.parametrize("name", ["llama3-8b", "qwen3-32b", "gpt3-175b", "mixtral-8x7b"])
def test_the_size_is_met_and_never_falls_as_the_request_grows(name):
    requests = [3e9 * 1.017**step for step in range(200)]
    sizes = [scale(name, request).parameters for request in requests]
    assert sizes == pytest.approx(requests, rel=0.02)
    assert all(smaller <= larger for smaller, larger in pairwise(sizes))


@pytest.mark.parametrize(("name", "size"), [("llama3-70b", 70e9), ("deepseek-v3", 671e9)])
def test_a_models_own_size_changes_nothing(name, size):
    assert scale_dimensions(create_model(name), size) == {}


@pytest.mark.parametrize("name", ["llama3-8b", "qwen3-4b", "qwen2.5-7b", "phi4", "llama2-7b"])
@pytest.mark.parametrize("size", [23e9, 57e9, 333e9])
def test_a_large_model_keeps_its_traits_and_shards(name, size):
    own = create_model(name).shape
    shape = scale(name, size).shape
    assert (shape.vocabulary, shape.head_dim) == (own.vocabulary, own.head_dim)
    assert shape.traits == own.traits
    assert (shape.kv_heads < shape.heads) == (own.kv_heads < own.heads)
    assert shape.heads % 8 == shape.kv_heads % 4 == shape.layers % 8 == 0
    assert shape.feed_forward % 128 == 0


@pytest.mark.parametrize("name", ["qwen3-30b-a3b", "deepseek-v3", "mixtral-8x7b"])
def test_a_mixture_keeps_its_experts_and_about_its_active_share(name):
    own = create_model(name)
    scaled = scale(name, 3 * own.parameters)
    experts = scaled.shape.experts
    assert (experts.experts, experts.top_k) == (own.shape.experts.experts, own.shape.experts.top_k)
    assert scaled.parameters == pytest.approx(3 * own.parameters, rel=0.02)
    assert scaled.active_parameters == pytest.approx(3 * own.active_parameters, rel=0.15)


@pytest.mark.parametrize(
    ("name", "size", "is_tied"),
    [("llama3-8b", 2e9, True), ("qwen3-4b", 30e9, False), ("gemma2-27b", 70e9, True)],
)
def test_only_small_models_tie_their_embeddings_unless_the_family_always_does(name, size, is_tied):
    assert scale(name, size).shape.tied == is_tied
