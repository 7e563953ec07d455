"""Parts of a change: they add up, and keys that need each other stay together."""

import json
from dataclasses import astuple, fields
from random import Random

import pytest

from rehearsal import compare
from rehearsal.simulator.analyses.comparing.shares import MOST_EXACT, shares
from rehearsal.simulator.api import simulate as predict
from tests.laws.small_plans import plan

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
def base():
    whole = plan(data=4, layers=2, microbatches=4)
    return whole.replace({"parallelism.data": None})


@pytest.mark.parametrize("seed", range(30))
def test_parts_add_up_to_the_change(base, seed):
    random = Random(seed)
    keys = random.sample(list(CHOICES), 3)  # eight predictions at most
    first, second = (base.replace({key: random.choice(CHOICES[key]) for key in keys}) for _ in "ab")
    found = compare(first, second, "analytical")
    assert found.after.step_time_s == predict(second, engine="analytical").step_time_s
    before, after = astuple(found.before), astuple(found.after)
    for place, figure in enumerate(fields(found.before)):
        parts = [astuple(each.moved)[place] for each in found.differences]
        is_time = figure.name.endswith("_s")
        whole = found.after.step_time_s if is_time else found.after.memory_peak_bytes
        change = after[place] - before[place]
        assert sum(parts) == pytest.approx(change, abs=1e-9 * whole), figure.name


def test_a_gain_that_needs_two_is_shared_by_them():
    # The textbook's gloves: one left, two right, and a pair is worth 1.
    def worth(chosen):
        return (float(0 in chosen and len(chosen) > 1),)

    assert [part for (part,) in shares(3, worth)] == pytest.approx([2 / 3, 1 / 6, 1 / 6])


def test_sampled_orders_give_each_its_own_where_none_depends_on_another():
    count = MOST_EXACT + 3
    parts = shares(count, lambda chosen: (float(sum(chosen)),))
    assert [part for (part,) in parts] == pytest.approx(range(count))


def test_keys_that_need_each_other_are_one_difference():
    first = plan(pipeline=2, data=2, layers=4, microbatches=4)
    second = first.replace(
        {
            "parallelism.schedule": "interleaved",
            "parallelism.virtual_stages": 2,
            "parallelism.recompute": "full",
        }
    )
    found = compare(first, second)
    groups = {frozenset(each.values) for each in found.differences}
    pair = {"parallelism.schedule", "parallelism.virtual_stages"}
    assert groups == {frozenset(pair), frozenset({"parallelism.recompute"})}
    assert max(map(len, found.text().splitlines())) <= 80


def test_titles_and_written_defaults_are_no_differences():
    first = plan()
    second = first.replace({"title": "Another", "training.loss_copies": None})
    assert compare(first, second).differences == ()
    assert "do not differ" in compare(first, second).text()


def test_what_does_not_fit_is_said():
    first = plan()
    found = compare(first, first.replace({"model.hidden": 32768, "model.layers": 8}))
    assert "Out of memory after the change: GPU capacity is" in found.text()


def test_the_command_compares_a_plan_with_its_changes(simulate):
    file = "plans/llama3-8b-8gpu.toml"
    code, out, _ = simulate("compare", file, "--set", "batch.micro=2", "--json")
    assert code == 0
    (only,) = json.loads(out)["differences"]
    assert only["keys"] == {"batch.micro": [1, 2]}
    assert simulate("compare", file, file)[0] == 0
    code, _, err = simulate("compare", file)
    assert code == 2
    assert "a trace, or --set KEY=VALUE" in err


def test_notebooks_show_a_table_and_a_picture(tmp_path):
    pandas = pytest.importorskip("pandas")
    first = plan()
    found = compare(first, first.replace({"batch.micro": 2}))
    assert "<td>micro 1 -&gt; 2</td>" in found._repr_html_()
    assert isinstance(found.to_pandas(), pandas.DataFrame)
    assert list(found.to_pandas()["keys"]) == ["batch.micro"]
    assert found.plot(tmp_path / "moved.svg").axes
    assert (tmp_path / "moved.svg").stat().st_size > 0
