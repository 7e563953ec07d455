"""A variant unsets the keys that its change makes obsolete, and is predicted like its plan."""

from dataclasses import replace

import pytest

from rehearsal import Plan, PlanError, scale, search, simulate
from rehearsal.simulator.analyses.exploring.plan_edits import apply_edits
from rehearsal.simulator.output.html_page.html_report import predict_variants
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.units import format_dollars, format_memory
from tests.oracles.plan_generator import generate_plan
from tests.oracles.proposal_law import check_proposals
from tests.oracles.simulator_access import is_benchmark

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 2},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"data": 4, "zero": 3, "reshard": False},
        "cluster": {"device": "a100", "gpus_per_node": 4, "profile": "generic"},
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


def test_price_and_measurement_belong_to_one_gpu_under_any_of_its_names():
    plan = PLAN.replace({"run.steps": 10, "run.price": 2.5, "device_step.time": "1 s"})
    dropped = dict.fromkeys(("cluster.profile", "run.price", "device_step"))
    other, same = {"cluster.device": "h100"}, {"cluster.device": "a100-sxm4-80gb"}

    assert Variant(other).overrides(plan) == other | dropped
    assert Variant(same).overrides(plan) == same
    assert Variant(other, is_correction=True).overrides(plan) == other
    assert apply_edits(plan, other).overrides == other | dropped
    sweep = scale(plan, {"device": ["a100", "h100"]})
    assert [point.plan.run.price for point in sweep.points] == [2.5, None]
    assert (
        "the plan's run.price is ignored where it does not apply, at device = h100" in sweep.notes
    )


def test_search_prices_each_swept_gpu_at_its_own_rate():
    plan = Plan(model="gpt2", batch={"global": 2}, device="h100", run={"steps": 9, "price": 2.5})
    clusters = search(plan, over={"device": ["h100", "b200"]})

    assert [each.point.plan.run.price for each in clusters.results] == [2.5, None]
    assert "run.price is ignored where it does not apply, at device = b200" in clusters.answer


def test_profile_of_a_site_stays_with_another_gpu():
    plan = PLAN.replace({"cluster.profile": "tests/golden/calibrated-h100.toml"})

    assert Variant({"cluster.device": "h200"}).apply(plan).cluster.profile == plan.cluster.profile


def test_slider_prices_another_gpu_at_its_own_rate_and_prints_that():
    plan = Plan(model="gpt2", batch={"global": 8, "micro": 1}, device="h100", gpus_per_node=8)
    plan = plan.replace({"run.tokens": 100e9, "run.price": 2.5})
    on_b200 = simulate(plan.replace({"device": "b200", "run.price": None}))
    cells = {cell[-1]: cell for cell in predict_variants(simulate(plan)).grid.cells}

    cost = cells["--set cluster.device=b200-sxm-180gb --set run.price="][-3]
    assert (cost, on_b200.cost.price) == (format_dollars(on_b200.cost_usd), 5.98)


def test_sliders_use_the_profile_of_the_result():
    plan = Plan(model="gpt2", batch={"global": 2, "micro": 1}, device="rtx-4090")
    profile = replace(load_profile("generic"), device_overhead=9e9)
    cells = {c[-1]: c for c in predict_variants(simulate(plan, profile=profile)).grid.cells}

    expected = simulate(plan.replace(micro=2), profile=profile).memory_peak_bytes
    assert cells["--set batch.micro=2"][2] == format_memory(expected)


@pytest.mark.parametrize("seed", range(12))
def test_proposals_give_what_they_promise(seed):
    checks = list(check_proposals(seed))

    assert checks or is_benchmark(generate_plan(seed)[0])
    assert [(text, actual) for _, text, actual, _ in checks] == [
        (text, promised) for _, text, _, promised in checks
    ]


def test_variant_is_predicted_with_the_engine_of_the_result():
    result = simulate(PLAN, engine="analytical")
    prediction = predict_proposal(result, resolve_proposal(result, {"batch.micro": 2})).prediction
    expected = simulate(PLAN.replace({"batch.micro": 2}), engine="analytical")
    assert (prediction.engine, prediction.step_time_s) == ("analytical", expected.step_time_s)


def test_invalid_variant_has_no_prediction():
    with pytest.raises(PlanError):
        resolve_proposal(simulate(PLAN), {"parallelism.tensor": 3})


def test_html_report_varies_the_zero_stage_of_a_plan_with_layer_rules():
    plan = PLAN.replace({"parallelism.layers": [{"match": "*", "blocks": "0", "zero": 2}]})
    assert predict_variants(simulate(plan)).sensitivities
