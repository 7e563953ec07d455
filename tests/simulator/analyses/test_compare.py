"""`compare`: each key's contribution to the step time and memory change of two plans."""

import json
from dataclasses import astuple, fields
from random import Random

import pytest

from rehearsal import Plan, compare
from rehearsal.simulator.analyses.comparing.shapley import MAX_EXACT_CHANGES, shapley_values
from rehearsal.simulator.api import simulate as predict
from tests.findings import select
from tests.samples.small_plans import make_small_plan
from tests.simulator.output.label_overlap import find_overlaps

CHOICES = {
    "batch.micro": [1, 2],
    "model.hidden": [64, 128],
    "parallelism.recompute": ["none", "full"],
    "parallelism.tensor": [1, 2],
    "parallelism.pipeline": [1, 2],
    "synchronization.overlap": [False, True],
    "training.optimizer": ["adam", "sgd"],
}


@pytest.fixture(scope="module")
def base_plan():
    full_plan = make_small_plan(data=4, layers=2, microbatches=4)
    return full_plan.replace({"parallelism.data": None})


@pytest.mark.parametrize("seed", range(30))
def test_per_key_contributions_sum_to_the_total_time_and_memory_change(base_plan, seed):
    rng = Random(seed)
    keys = rng.sample(list(CHOICES), 3)  # eight predictions at most
    first, second = (
        base_plan.replace({key: rng.choice(CHOICES[key]) for key in keys}) for _ in "ab"
    )
    comparison = compare(first, second, "analytical")
    assert comparison.after.step_time_s == predict(second, engine="analytical").step_time_s
    before, after = astuple(comparison.before), astuple(comparison.after)
    for index, metric in enumerate(fields(comparison.before)):
        contributions = [
            astuple(difference.contribution)[index] for difference in comparison.differences
        ]
        is_time = metric.name.endswith("_s")
        magnitude = comparison.after.step_time_s if is_time else comparison.after.memory_peak_bytes
        change = after[index] - before[index]
        assert sum(contributions) == pytest.approx(change, abs=1e-9 * magnitude), metric.name


def test_shapley_values_match_the_known_solution_of_the_glove_game():
    # One left glove, two right gloves, and a pair is worth 1.
    def worth(coalition):
        return (float(0 in coalition and len(coalition) > 1),)

    assert [value for (value,) in shapley_values(3, worth)] == pytest.approx([2 / 3, 1 / 6, 1 / 6])


def test_sampled_shapley_values_are_exact_for_additive_changes():
    num_changes = MAX_EXACT_CHANGES + 3
    values = shapley_values(num_changes, lambda coalition: (float(sum(coalition)),))
    assert [value for (value,) in values] == pytest.approx(range(num_changes))


def test_plan_keys_that_are_only_valid_together_are_compared_as_one_change():
    first = make_small_plan(pipeline=2, data=2, layers=4, microbatches=4)
    second = first.replace(
        {
            "parallelism.schedule": "interleaved",
            "parallelism.virtual_stages": 2,
            "parallelism.recompute": "full",
        }
    )
    comparison = compare(first, second)
    groups = {frozenset(difference.values) for difference in comparison.differences}
    pair = {"parallelism.schedule", "parallelism.virtual_stages"}
    assert groups == {frozenset(pair), frozenset({"parallelism.recompute"})}
    assert max(map(len, comparison.text().splitlines())) <= 100


def test_plans_differing_only_in_title_or_explicit_defaults_have_no_differences():
    first = make_small_plan()
    second = first.replace({"title": "Another", "training.loss_copies": None})
    assert compare(first, second).differences == ()
    assert "do not differ" in compare(first, second).text()


def test_comparison_reports_out_of_memory():
    first = make_small_plan()
    comparison = compare(first, first.replace({"model.hidden": 32768, "model.layers": 8}))
    assert "after the change, the job is out of memory" in comparison.text()


def test_compare_command_with_set_option_reports_the_overridden_key(simulate):
    file = "plans/llama3-8b-8gpu.toml"
    code, out, _ = simulate("compare", file, "--set", "batch.micro=2", "--json")
    assert code == 0
    (difference,) = json.loads(out)["differences"]
    assert difference["keys"] == {"batch.micro": [1, 2]}
    assert simulate("compare", file, file)[0] == 0
    code, _, err = simulate("compare", file)
    assert code == 2
    assert "a trace, or --set KEY=VALUE" in err


def test_comparison_renders_html_a_dataframe_and_a_plot(tmp_path):
    pandas = pytest.importorskip("pandas")
    first = make_small_plan()
    comparison = compare(first, first.replace({"batch.micro": 2}))
    assert ">micro 1 -&gt; 2</td>" in comparison._repr_html_()
    assert isinstance(comparison.to_pandas(), pandas.DataFrame)
    assert list(comparison.to_pandas()["keys"]) == ["batch.micro"]
    assert find_overlaps(comparison.plot(tmp_path / "moved.svg")) == []
    assert (tmp_path / "moved.svg").stat().st_size > 0


def test_keys_that_tie_are_named_together():
    plan = Plan(model="gpt2", global_=8, device="h100", tokens=1e9, price=2.0)
    tie = compare(plan, overrides={"price": 4.0, "run.tokens": 2e9})
    lead = compare(plan, overrides={"price": 8.0, "run.tokens": 2e9})
    ((both,), (price,)) = (select(result, "reason") for result in (tie, lead))
    assert sorted(both.rows) == [0, 1]
    assert [lead.rows[row]["keys"] for row in price.rows] == ["run.price"]
