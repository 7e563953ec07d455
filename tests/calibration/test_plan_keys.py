"""The run is the plan: every key is executed, refused, or removed from both sides."""

from pathlib import Path
from typing import get_args

import pytest
from pydantic import BaseModel

from rehearsal import simulate
from rehearsal.calibration.torch_engine.plan_keys import KEYS, as_run, removed_keys
from rehearsal.calibration.torch_engine.refusals import refuse
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import Library

PLANS = Path(__file__).parents[2] / "plans"
HOW_TO_ADD = """Add one line for each of these keys to KEYS in
calibration/torch_engine/plan_keys.py:
    "{key}": Refused("name of the feature"),  # an error unless it has its default
    "{key}": Removed(<value that runs>, "why"),  # reset in run and prediction
    "{key}": Executed(),  # only if real runs really follow it
    "{key}": Descriptive(),  # describes hardware or the report, not the job
Keys without a line: {keys}"""


def tables_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from tables_in(argument)


def keys_of(table, prefix=""):
    """Dotted keys of the schema; a table that has a treatment counts as one key."""
    for name, field in table.model_fields.items():
        key = prefix + (field.alias or name)
        inner = next(tables_in(field.annotation), None)
        if inner is None or key in KEYS:
            yield key
        else:
            yield from keys_of(inner, f"{key}.")


def test_every_key_of_the_schema_has_a_treatment():
    keys = set(keys_of(Plan))
    if missing := sorted(keys - set(KEYS)):
        pytest.fail(HOW_TO_ADD.format(key=missing[0], keys=", ".join(missing)))
    assert set(KEYS) <= keys


def llama(changes):
    return Plan.load(PLANS / "llama3-8b-128gpu-fsdp.toml").replace(
        {"parallelism": None, "training.gradient_precision": None} | changes
    )


@pytest.mark.parametrize("library", get_args(Library))
def test_the_defaults_of_every_library_run(library):
    plan = as_run(llama({"training.library": library}))
    refuse(plan)
    assert removed_keys(plan) == ()


@pytest.mark.parametrize("library", ["deepspeed", "torchtitan", "nemo"])
@pytest.mark.parametrize(
    "layout", [{"zero": 2}, {"zero": 3}, {"tensor": 2}, {"tensor": 2, "pipeline": 2}]
)
def test_library_defaults_run_under_other_layouts(library, layout):
    refuse(as_run(llama({"training.library": library, "parallelism": layout})))


def test_removed_keys_leave_the_prediction_and_are_listed():
    plain = llama({"parallelism.zero": 3})
    asked = {"training.offload": True, "training.cuda_graph": True, "model.fused_loss": True}
    plan = plain.replace(asked)
    listed = {change.key: change.planned for change in removed_keys(plan)}
    assert asked.items() <= listed.items()
    assert listed["model.kernels"] is None
    times = [simulate(as_run(each)).step_time_s for each in (plain, plan)]
    assert times[0] == times[1] != simulate(plan).step_time_s


def test_the_run_keeps_the_gradient_precision_of_the_plan():
    plan = llama({})
    assert plan.training.gradient_precision == "fp32"
    assert as_run(plan).training.gradient_precision == "fp32"
    as_run(plan.replace({"synchronization.compression": "bf16"}))  # needs fp32


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"training.optimizer": "muon"}, "training.optimizer"),
        ({"parallelism.order": "tensor-pipeline-data"}, "parallelism.order"),
        (
            {"parallelism.layers": [{"match": "block", "recompute": "operators"}]},
            "parallelism.layers[0].recompute",
        ),
        (
            {"training.precision": "fp16", "training.master_weights": False},
            "training.master_weights",
        ),
    ],
)
def test_refusals_name_the_key(changes, key):
    with pytest.raises(PlanError) as caught:
        refuse(as_run(llama(changes)))
    assert [fault.key for fault in caught.value.faults] == [key]
