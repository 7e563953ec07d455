"""`Plan(...)` takes the same descriptions of a job as `search`."""

import pickle
from pathlib import Path

import pytest

from rehearsal import (
    Plan,
    PlanError,
    compare,
    explore,
    export_plan,
    learn,
    scale,
    search,
    simulate,
)

JOB = {"model": "llama3.2-1b", "global_": 8, "device": "h100", "gpus_per_node": 8}
NO_LAYOUT = JOB | {"global_": 2}  # fewer samples than GPUs


@pytest.mark.parametrize("kind", ["dict", "plan", "str", "path"])
def test_first_argument_is_any_source_and_keywords_change_it(kind, tmp_path):
    plan, path = Plan(**JOB), tmp_path / "job.toml"
    plan.save(path)
    source = {"dict": JOB, "plan": plan, "str": str(path), "path": path}[kind]
    assert Plan(source) == plan
    assert Plan(source, nodes=2, global_=32) == plan.replace(nodes=2, global_=32)
    assert Plan(source, global_=2).needs_layout


def test_error_in_a_file_has_its_line_and_another_type_is_named(tmp_path):
    path = Path(tmp_path, "job.toml")
    path.write_text(str(Plan(**JOB)).replace("h100", "h1000"))
    with pytest.raises(ValueError, match=r"job\.toml:\d+:\d+: cluster\.device"):
        Plan(path)
    with pytest.raises(PlanError, match="expected a Plan, the path of a plan file or a dict"):
        Plan(3)


def test_search_finds_the_same_layout_for_a_plan_without_one_as_for_its_dict():
    keep = ["pp", "cp", "zero", "recompute"]
    of_plan, of_dict = (search(source, keep=keep) for source in (Plan(**NO_LAYOUT), NO_LAYOUT))
    assert of_plan.best == of_dict.best
    assert of_plan.best.parallelism.tensor >= 4


@pytest.mark.parametrize(
    "use",
    [
        simulate,
        explore,
        learn,
        lambda plan: scale(plan, {"nodes": [1, 2]}),
        lambda plan: compare(plan, JOB),
        lambda plan: export_plan(plan, "deepspeed"),
    ],
)
def test_other_functions_reject_a_plan_without_a_layout(use):
    with pytest.raises(PlanError, match=r"batch\.global"):
        use(Plan(**NO_LAYOUT))


def test_plan_needs_a_layout_until_it_gets_one():
    plan = pickle.loads(pickle.dumps(Plan(**NO_LAYOUT).replace(["tokens=1e9"])))
    assert plan.needs_layout
    assert (plan.batch.global_, plan.run.tokens) == (2, 1e9)
    assert plan.replace(tp=4) == Plan(**NO_LAYOUT, tokens=1e9, tp=4)
    assert not plan.replace(tp=4).needs_layout


@pytest.mark.parametrize("stated", [{"tp": 2}, {"micro": 4}, {"precision": "fp7"}])
def test_stated_layouts_and_other_errors_are_rejected_at_once(stated):
    with pytest.raises(PlanError):
        Plan(**NO_LAYOUT, **stated)
