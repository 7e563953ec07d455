"""A variant unsets the keys that its change makes obsolete, and is predicted like its plan."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.page.html_report import predict_variants
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.predict import predict_variant

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 2},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"data": 4, "zero": 3, "reshard": False},
        "cluster": {"device": "a100", "devices_per_node": 4, "profile": "generic"},
    }
)


@pytest.mark.parametrize(
    ("changes", "obsolete_key"),
    [
        ({"parallelism.tensor": 2}, "parallelism.data"),
        ({"cluster.device": "h100"}, "cluster.profile"),
        ({"parallelism.zero": 1}, "parallelism.reshard"),
    ],
)
def test_variant_unsets_the_keys_of_the_old_value(changes, obsolete_key):
    assert PLAN.is_written(obsolete_key)
    assert not Variant(changes).apply(PLAN).is_written(obsolete_key)


def test_variant_keeps_unrelated_keys_and_the_keys_that_it_sets():
    changes = {"cluster.device": "h100", "cluster.profile": "a100", "parallelism.data": 4}
    assert Variant(changes).apply(PLAN) == PLAN.replace(changes)
    assert Variant({}).overrides(PLAN) == {}


def test_variant_is_predicted_with_the_engine_of_the_result():
    result = simulate(PLAN, engine="analytical")
    prediction = predict_variant(result, Variant({"batch.micro": 2}))
    expected = simulate(PLAN.replace({"batch.micro": 2}), engine="analytical")
    assert (prediction.engine, prediction.step_time_s) == ("analytical", expected.step_time_s)


def test_invalid_variant_has_no_prediction():
    assert predict_variant(simulate(PLAN), Variant({"parallelism.tensor": 3})) is None


@pytest.mark.slow
def test_html_report_varies_the_zero_stage_of_a_plan_with_layer_rules():
    plan = PLAN.replace({"parallelism.layers": [{"match": "*", "blocks": "0", "zero": 2}]})
    assert predict_variants(simulate(plan)).sensitivities
