"""Every plan key is executed, rejected or reset when a plan is run with PyTorch."""

from typing import get_args

import pytest
from pydantic import BaseModel

from rehearsal import simulate
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    KEY_HANDLING,
    apply_backend_overrides,
    list_backend_overrides,
)
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.paths import ROOT

PLANS_DIR = ROOT / "plans"
MISSING_KEY_HELP = """Add one line for each of these keys to KEYS in
calibration/backend/plan_support/plan_key_support.py:
    "{key}": Refused("name of the feature"),  # an error unless it has its default
    "{key}": Removed(<value that runs>, "why"),  # reset in run and prediction
    "{key}": Executed(),  # only if real runs really follow it
    "{key}": Descriptive(),  # describes hardware or the report, not the job
Keys without a line: {keys}"""


def iter_nested_models(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from iter_nested_models(argument)


def iter_schema_keys(table, prefix=""):
    """Yield the plan schema's dotted keys; a section in `KEY_HANDLING` counts as one key."""
    for name, field in table.model_fields.items():
        key = prefix + (field.alias or name)
        nested_model = next(iter_nested_models(field.annotation), None)
        if nested_model is None or key in KEY_HANDLING:
            yield key
        else:
            yield from iter_schema_keys(nested_model, f"{key}.")


def test_every_plan_key_declares_how_pytorch_runs_handle_it():
    keys = set(iter_schema_keys(Plan))
    if missing := sorted(keys - set(KEY_HANDLING)):
        pytest.fail(MISSING_KEY_HELP.format(key=missing[0], keys=", ".join(missing)))
    assert set(KEY_HANDLING) <= keys


def llama_plan(overrides):
    return Plan.load(PLANS_DIR / "llama3-8b-128gpu-fsdp.toml").replace(
        {"parallelism": None, "training.gradient_precision": None} | overrides
    )


@pytest.mark.parametrize("library", LIBRARIES)
def test_default_settings_of_every_training_library_can_run_on_pytorch(library):
    plan = apply_backend_overrides(llama_plan({"training.library": library}))
    check_runnable(freeze_plan(plan))
    assert list_backend_overrides(plan) == ()


@pytest.mark.parametrize("library", ["deepspeed", "torchtitan", "nemo"])
@pytest.mark.parametrize(
    "layout", [{"zero": 2}, {"zero": 3}, {"tensor": 2}, {"tensor": 2, "pipeline": 2}]
)
def test_library_defaults_can_run_with_zero_tensor_and_pipeline_parallelism(library, layout):
    check_runnable(
        freeze_plan(
            apply_backend_overrides(
                llama_plan({"training.library": library, "parallelism": layout})
            )
        )
    )


def test_settings_reset_for_a_real_run_are_listed_and_excluded_from_its_prediction():
    base_plan = llama_plan({"parallelism.zero": 3})
    overrides = {"training.offload": True, "training.cuda_graph": True, "model.fused_loss": True}
    plan = base_plan.replace(overrides)
    removed = {change.key: change.planned for change in list_backend_overrides(plan)}
    assert overrides.items() <= removed.items()
    assert removed["model.kernels"] is None
    times = [
        simulate(apply_backend_overrides(variant)).step_time_s for variant in (base_plan, plan)
    ]
    assert times[0] == times[1] != simulate(plan).step_time_s


def test_the_run_keeps_the_gradient_precision_of_the_plan():
    plan = llama_plan({})
    assert plan.training.gradient_precision == "fp32"
    assert apply_backend_overrides(plan).training.gradient_precision == "fp32"
    apply_backend_overrides(plan.replace({"synchronization.compression": "bf16"}))  # needs fp32


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        ({"training.optimizer": "adafactor"}, "training.optimizer"),
        (
            {"training.optimizer": "muon", "synchronization.scheme": "parameter-server"},
            "training.optimizer",
        ),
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
def test_unsupported_setting_error_names_its_key(overrides, key):
    with pytest.raises(PlanError) as exc_info:
        check_runnable(freeze_plan(apply_backend_overrides(llama_plan(overrides))))
    assert [issue.key for issue in exc_info.value.faults] == [key]


@pytest.mark.parametrize(
    ("changes", "topology", "expected"),
    [
        ({"scheme": "local-sgd"}, "random", ("auto", "auto")),
        ({"scheme": "diloco", "payload": "int8"}, "wheel", ("library", "rank")),
        ({"scheme": "diloco", "payload": "int8"}, "switch", ("auto", "auto")),
        ({}, "random", ("auto", "auto")),
        ({"zero": 3}, "random", ("library", "rank")),
        ({"compression": "sign"}, "ring", ("library", "rank")),
        ({"zero": 3}, "star", ("auto", "auto")),
    ],
)
def test_collectives_that_torch_runs_are_predicted_as_torch_runs_them(changes, topology, expected):
    network = {"link": "ethernet-1", "topology": topology}
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [8, 8]},
            "batch": {"global": 5, "micro": 1},
            "cluster": {"device": "a100", "nodes": 5, "network": network},
        }
    )
    sync = apply_backend_overrides(plan.replace(**changes)).synchronization
    assert (sync.algorithm, sync.ring_order) == expected
