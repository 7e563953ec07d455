"""A plan that names its library has that library's defaults, where it says nothing."""

import re
import tomllib
from pathlib import Path
from typing import get_args

import pytest

from rehearsal import Plan, simulate
from rehearsal.models.operators import Elementwise
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.lowering.stage_work import make_share
from rehearsal.simulator.output.reporting.notes import library_notes
from rehearsal.simulator.planning.libraries import library_defaults
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.pricing.layers import attention_kernel

ROOT = Path(__file__).parents[2]
LIBRARIES = get_args(Library)
SERVERS = {"mxnet", "tensorflow"}
ALONE = ("resnet50-16gpu-ethernet", "alexnet-k20")  # replicas of one device
PLANS = (*ALONE, "llama3-405b-2048gpu", "llama3-8b-128gpu-fsdp", "mixtral-8x7b-64gpu")
LONG = 8192  # tokens of a sample
EIGHT = {
    "model": {"name": "llama3-8b", "sequence_length": LONG},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "h100", "devices_per_node": 8, "fabric": "nvlink-4"},
}


def plan_of(library, **tables):
    training = {"library": library, **tables.pop("training", {})}
    return Plan.from_mapping({**EIGHT, "training": training, **tables})


@pytest.mark.parametrize("library", LIBRARIES)
def test_defaults_are_read_again_and_not_written(library):
    plan = plan_of(library)

    text = plan.dump()

    written = tomllib.loads(text)
    for key, value in library_defaults(dict(plan)).items():
        section, name = key.split(".")
        assert getattr(getattr(plan, section), name) == value
        assert name not in written.get(section, {})
    assert Plan.from_mapping(written) == plan


def test_what_the_plan_writes_goes_before_the_library():
    model = {**EIGHT["model"], "kernels": "compiled"}

    plan = plan_of("torchtitan", model=model, parallelism={"zero": 1})

    assert plan.model.kernels == "compiled"
    assert plan.parallelism.zero == 1
    assert plan.parallelism.recompute == "operators"


def test_another_library_or_none_leaves_nothing_behind():
    plan = plan_of("torchtitan")

    assert plan.replace({"training.library": "ddp"}) == plan_of("ddp")
    assert plan.replace({"training.library": None}) == Plan.from_mapping(EIGHT)


@pytest.mark.parametrize(
    ("mesh", "gather", "precision"),
    [
        ({"zero": 1}, "layer", None),
        ({"zero": 3}, "weight", "bf16"),
        ({"pipeline": 2}, "layer", None),
    ],
)
def test_the_stage_of_zero_picks_the_defaults_of_deepspeed(mesh, gather, precision):
    plan = plan_of("deepspeed", parallelism=mesh)

    assert plan.parallelism.gather == gather
    assert plan.training.parameter_precision == precision


def test_sequences_are_divided_where_there_are_tensor_ranks():
    assert not plan_of("nemo").parallelism.sequence
    assert plan_of("nemo", parallelism={"tensor": 2}).parallelism.sequence


@pytest.mark.parametrize(
    ("library", "model", "attention"),
    [
        ("nemo", "gpt3-175b", "flash"),
        ("llm-foundry", "gpt2", "flash"),
        ("ddp", "gpt2", "flash"),
        ("ddp", "bert-large", None),
        ("deepspeed", "gpt2", None),
    ],
)
def test_attention_is_fused_where_the_library_has_it_so(library, model, attention):
    plan = plan_of(library, model={"name": model})

    assert plan.model.attention == attention


@pytest.mark.parametrize(("device", "attention"), [("v100", None), ("a100", "flash")])
def test_megatron_uses_fused_attention_where_it_runs(device, attention):
    cluster = {"device": device, "devices_per_node": 8}
    fp16 = {"precision": "fp16"}
    plan = plan_of("megatron-lm", model={"name": "gpt2"}, cluster=cluster, training=fp16)

    assert plan.model.attention == attention


@pytest.mark.parametrize(
    ("mesh", "kernels"),
    [({}, "huggingface"), ({"tensor": 2}, "fused-norm"), ({"pipeline": 2}, "fused-norm")],
)
def test_deepspeed_splits_the_models_of_megatron(mesh, kernels):
    assert plan_of("deepspeed", parallelism=mesh).model.kernels == kernels


@pytest.mark.parametrize("library", ["deepspeed", "hf-ddp", "megatron-lm"])
def test_compilers_of_a_device_join_kernels_under_every_library(library):
    cluster = {"device": "gaudi2", "devices_per_node": 8}

    assert plan_of(library, cluster=cluster).model.kernels == "compiled"


def test_interleaved_stages_of_megatron_go_on_while_they_send():
    mesh = {"pipeline": 4, "schedule": "interleaved", "virtual_stages": 2}

    assert plan_of("megatron-lm", parallelism=mesh).parallelism.overlap_sends
    assert not plan_of("megatron-lm", parallelism={"pipeline": 4}).parallelism.overlap_sends


def test_performance_recipes_hide_tensor_collectives_beside_products():
    mesh = {"tensor": 2}

    assert plan_of("nemo-performance", parallelism=mesh).parallelism.async_tensor
    assert not plan_of("nemo", parallelism=mesh).parallelism.async_tensor


@pytest.mark.parametrize(
    ("library", "device", "kernel"),
    [
        ("nemo", "h200", "cudnn"),
        ("nemo", "a100", "flash-2"),
        ("llm-foundry", "a100", "flash-1"),
        ("fsdp", "h100", "flash-2"),
        ("torchtitan", "b200", "cudnn"),
    ],
)
def test_a_library_brings_its_attention_kernel(library, device, kernel):
    plan = plan_of(library, cluster={"device": device, "devices_per_node": 8})
    job = staged(plan)

    assert attention_kernel(plan, job.cluster.device, job.profile) == kernel


@pytest.mark.parametrize(("nodes", "size"), [(1, 160e6), (32, 1024e6)])
def test_buckets_of_megatron_grow_with_the_data_parallel_size(nodes, size):
    cluster = {"device": "h100", "devices_per_node": 8, "nodes": nodes}
    plan = plan_of("nemo", cluster=cluster, batch={"global": 256, "micro": 1})

    assert plan.synchronization.bucket == size


@pytest.mark.parametrize("device", ["a100", "h100"])
def test_zero_3_of_deepspeed_has_a_slower_host(device):
    cluster = {"device": device, "devices_per_node": 4}
    second, third = (
        staged(plan_of("deepspeed", parallelism={"zero": stage}, cluster=cluster))
        for stage in (2, 3)
    )

    assert third.profile.host_forward > 3 * second.profile.host_forward


@pytest.mark.parametrize(("model", "ahead"), [("llama2-7b", 1), ("gpt3-175b", 0)])
def test_zero_3_of_deepspeed_gathers_only_small_weights_ahead(model, ahead):
    plan = plan_of("deepspeed", model={"name": model}, parallelism={"zero": 3})

    assert plan.parallelism.prefetch == ahead


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("name", PLANS)
def test_plans_take_every_library(name, library):
    plan = Plan.load(ROOT / "plans" / f"{name}.toml")
    if library in SERVERS and name not in ALONE:
        with pytest.raises(PlanError, match=f'library = "{library}" sets'):
            plan.replace({"training.library": library})
    else:
        assert library_notes(plan.replace({"training.library": library}))


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_manual_says_what_each_library_sets(library):
    page = (ROOT / "docs" / "libraries.md").read_text("utf-8")
    (note,) = library_notes(plan_of(library))

    assert f"| `{library}` | {note.partition(' sets ')[2]} |" in page


def test_notes_name_what_the_library_sets():
    (note,) = library_notes(plan_of("ddp"))

    assert note.startswith('library = "ddp" sets framework = "torch"')
    assert 'bucket = "26.2 MB"' in note
    assert library_notes(Plan.from_mapping(EIGHT)) == []


@pytest.mark.parametrize(
    ("library", "zero", "whole", "divided"),
    [
        ("megatron-lm", None, 2 + 4 + 12, 0),
        ("megatron-recipe", None, 2 + 2, 12 + 4),
        ("megatron-bridge", None, 2 + 4, 12),
        ("deepspeed", 1, 2 + 2, 12 + 2 + 4),
        ("deepspeed", 2, 2, 2 + 12 + 2 + 4),
        ("deepspeed", 3, 0, 2 + 2 + 12 + 2 + 4),
        ("ddp", None, 4 + 2 + 4 + 4 + 8, 0),
        ("fsdp", None, 0, 4 + 4 + 8),
        ("torchtitan", None, 0, 4 + 4 + 8),
        ("hf-ddp", None, 4 + 2 + 4 + 4 + 8, 0),
        ("hf-ddp-5", None, 2 + 2 + 2 + 4, 0),
        ("llm-foundry", None, 0, 4 + 4 + 8),
        ("maxtext", None, 0, 4 + 4 + 8),
        ("internevo", None, 2 + 2, 12 + 2 + 4),
        ("nanotron", None, 2 + 4 + 2 + 12, 0),
        ("fms-fsdp", None, 0, 4 + 4 + 8),
        ("horovod", None, 4 + 4 + 8, 0),
        ("tensorflow", None, 4 + 4, 0),
    ],
)
def test_states_are_the_bytes_that_the_library_keeps(library, zero, whole, divided):
    mesh = {} if zero is None else {"zero": zero}
    plan = plan_of(library, parallelism=mesh)

    states = simulate(plan).memory.states

    expected = (whole + divided / 8) * plan.build_model().parameters
    assert states == pytest.approx(expected, abs=0.1 * 2**30)


def test_a_pipeline_of_deepspeed_keeps_two_copies_of_gradients():
    memory = simulate(plan_of("deepspeed", parallelism={"pipeline": 2})).memory

    assert memory.gradients / memory.weights == pytest.approx((2 + 4) / 2)


@pytest.mark.parametrize(
    ("library", "hidden", "keys", "inner"),
    [("megatron-lm", 12, 4, 6), ("hf-fsdp", 20, 4, 8), ("hf-ddp", 30, 4, 8)],
)
def test_blocks_keep_what_their_kernels_need(library, hidden, keys, inner):
    # Bytes a token: measured on small Llamas of transformers 5.27, torch 2.13.
    plan = plan_of(library)
    block = plan.build_model().layers[1]

    kept = saved_activation_bytes(block, make_share(plan), "none")

    token = hidden * 4096 + keys * 1024 + inner * 14336
    assert kept / LONG == pytest.approx(token, rel=0.1)


def test_operations_apart_move_more_than_fused_ones():
    # Forward: 32 h more for each norm, 16 for what is rotated, 4 for the gate.
    def moved(library):
        block = plan_of(library).build_model().layers[1]
        parts = (each for each in block.operators if isinstance(each, Elementwise))
        return sum(each.forward_bytes for each in parts) / LONG

    more = moved("hf-fsdp") - moved("megatron-lm")

    assert more == pytest.approx(64 * 4096 + 16 * (4096 + 1024) + 4 * 14336, rel=0.1)


def test_sums_after_the_backward_are_waited_for():
    result = simulate(plan_of("megatron-lm"))

    # A ring sends 2 (d - 1) / d of the fp32 gradients, at 450 GB/s.
    expected = 2 * 7 / 8 * 4 * plan_of("ddp").build_model().parameters / 450e9
    exposed = result.breakdown.exposed_communication_s
    assert exposed == pytest.approx(expected, rel=0.1)


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_manual_has_the_memory_and_the_time_of_each(library):
    page = (ROOT / "docs" / "libraries.md").read_text("utf-8")
    row = re.search(rf"^\| `{library}` \| ([\d.]+) \| ([\d.]+) \| ([\d.]+) \|$", page, re.MULTILINE)

    result = simulate(plan_of(library))

    assert row
    states, whole, step = map(float, row.groups())
    assert result.memory.states / 2**30 == pytest.approx(states, abs=0.1)
    assert result.memory.total / 2**30 == pytest.approx(whole, rel=0.1)
    assert result.step_time_s == pytest.approx(step, rel=0.1)


def test_bert_under_autocast_needs_the_memory_that_was_measured():
    # FlagPerf, training/nvidia/bert_hf-pytorch/README.md @1b5a030: 36.1 of 40.0 GiB.
    # It ran PyTorch 1.13, whose zero_grad keeps the gradients and which has no SDPA.
    plan = Plan.from_mapping(
        {
            "model": {"name": "bert-large", "attention": "materialized"},
            "batch": {"global": 160, "micro": 20},
            "training": {"library": "hf-ddp", "precision": "fp16", "set_to_none": False},
            "cluster": {"device": "a100-sxm4-40gb", "devices_per_node": 8},
        }
    )

    memory = simulate(plan).memory.total

    assert memory / 2**30 == pytest.approx(36.1, rel=0.03)
