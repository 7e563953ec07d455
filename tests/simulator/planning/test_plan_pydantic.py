"""`Plan` supports pydantic's validation, copying, dumping, nesting and subclassing."""

import json
import pickle

import pytest
from pydantic import BaseModel, TypeAdapter, ValidationError

from rehearsal import Plan
from rehearsal.simulator.errors import PlanError

PLAN_DATA = {
    "model": {"name": "resnet50"},
    "batch": {"global": 32},
    "synchronization": {"bucket": "10 MB"},
    "cluster": {
        "device": "a100-sxm4-80gb",
        "nodes": 2,
        "gpus_per_node": 2,
        "stragglers": [{"nodes": [1], "slowdown": 1.5}],
    },
    "expect": {"step_time": "< 60 s"},
}


@pytest.fixture(scope="module")
def plan():
    return Plan.from_mapping(PLAN_DATA)


def test_plan_validates_from_json(plan):
    assert Plan.model_validate_json(json.dumps(PLAN_DATA)) == plan
    text = plan.model_dump_json(by_alias=True, exclude_unset=True)
    assert Plan.model_validate_json(text).content_hash == plan.content_hash


def test_copies_are_equal_and_keep_track_of_unset_keys(plan):
    deep = plan.model_copy(deep=True)
    assert deep.cluster is not plan.cluster
    for copy in (deep, pickle.loads(pickle.dumps(plan))):
        assert copy == plan
        assert hash(copy) == hash(plan)
        assert copy.replace({"cluster.nodes": 4}).parallelism.data == 8


def test_replace_preserves_a_model_copy_update(plan):
    batch = plan.batch.model_copy(update={"global_": 64})
    copy = plan.model_copy(update={"batch": batch})
    assert copy.replace({"cluster.nodes": 4}).batch.global_ == 64


def test_plan_fields_have_pydantic_descriptions():
    assert "reports" in Plan.model_fields["title"].description


def test_plan_can_be_a_field_of_another_model(plan):
    class Experiment(BaseModel):
        plan: Plan

    assert Experiment(plan=PLAN_DATA).plan == plan
    assert Experiment(plan=plan).plan is plan
    assert TypeAdapter(list[Plan]).validate_python([PLAN_DATA]) == [plan]
    with pytest.raises(ValidationError, match=r"plan\.batch\.global"):
        Experiment(plan={**PLAN_DATA, "batch": {"global": 0}})


def test_revalidating_a_plan_does_not_change_it(plan):
    cluster, parallelism = plan.cluster, plan.parallelism
    assert Plan.model_validate(plan) is plan
    assert plan.cluster is cluster
    assert plan.parallelism is parallelism


def test_model_dump_with_nested_include_returns_only_those_keys(plan):
    dumped = plan.model_dump(include={"synchronization": {"bucket"}})
    assert dumped == {"synchronization": {"bucket": "10000000.0 B"}}


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("cluster.stragglers", [{"nodes": 1}], "nodes: expected an array, got 1; for ex"),
        ("parallelism.layers", [{"blocks": "1" * 300}], "at most 200 characters"),
        ("parallelism.layers", [{"match": "fc*", "tensor": 10**30}], "is too large"),
    ],
)
def test_uncommon_validation_errors_become_plan_errors(plan, key, value, message):
    with pytest.raises(PlanError, match=message):
        plan.replace({key: value})
