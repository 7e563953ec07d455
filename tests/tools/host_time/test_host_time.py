"""The program that measures the host time of library calls, and the constants that it wrote."""

from itertools import product

import pytest

from rehearsal.simulator.timing.library_host import load_call_costs
from tests.tools.host_time.fsdp_charge import (
    SHARDINGS,
    WRAPPINGS,
    read_measured_time,
    to_seconds,
)
from tools.host_time import files
from tools.host_time.__main__ import main
from tools.host_time.configurations import (
    FITTED,
    HELD_OUT,
    STACKS,
    Configuration,
    Stack,
)
from tools.host_time.fit import (
    compute_errors,
    fit_call_costs,
    predict_python_times,
    predict_stack_times,
)


@pytest.mark.parametrize("name", HELD_OUT)
def test_host_time_of_a_held_out_block_is_within_25_percent(name):
    training_error, *_ = compute_errors(name, files.read_block_times(), load_call_costs())
    assert abs(training_error) < 0.25


def test_the_stored_costs_follow_from_the_fitted_blocks_alone():
    measured = {
        name: times for name, times in files.read_block_times().items() if name not in HELD_OUT
    }
    costs = fit_call_costs(measured)
    assert costs.keys() == load_call_costs().keys()
    for name in FITTED:
        stored = predict_python_times(name, load_call_costs())
        assert predict_python_times(name, costs) == pytest.approx(stored, rel=0.1), name


@pytest.mark.parametrize(
    "name", ["", "transformers", "torchtitan llama lora", "transformers llama x"]
)
def test_an_unsupported_configuration_is_rejected(name):
    with pytest.raises(ValueError, match="not a configuration"):
        Configuration.parse(name)


def test_measuring_without_a_library_names_it(monkeypatch, capsys):
    monkeypatch.setattr(files, "_LIBRARIES", ("absent-library",))
    assert main(["--measure", "--dry-run"]) == 2
    assert "absent-library" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("model", "num_blocks", "num_tensors"),
    [
        ("resnet_50", 24, 161),
        ("vit", 12, 200),
        ("diffusion_unet", 20, 682),
        ("mobilebert", 24, 1115),
        ("mlp", 3, 12),
    ],
)
def test_fsdp_costs_of_a_held_out_model_are_within_25_percent(model, num_blocks, num_tensors):
    for sharding, gather in product(SHARDINGS, WRAPPINGS):
        stack = Stack(sharding, num_blocks * (gather == "layer"), num_tensors, 0)
        predicted = predict_stack_times(stack, load_call_costs()).sum()
        assert predicted == pytest.approx(read_measured_time(model, sharding, gather), rel=0.25)


@pytest.mark.parametrize("stack", [s for s in STACKS if s.num_trained > 500], ids=lambda s: s.name)
def test_a_unit_of_hundreds_of_tensors_is_charged_what_was_measured(stack):
    measured = to_seconds(files.read_block_times()[stack.name])
    assert predict_stack_times(stack, load_call_costs()).sum() == pytest.approx(measured, rel=0.15)
