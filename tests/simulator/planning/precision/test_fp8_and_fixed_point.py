"""Throughput, memory traffic and memory of FP8 and fixed-point training."""

import pytest

from rehearsal.models.kernel_work import KernelWork, QuantizationSpec, ShardSpec
from rehearsal.models.operators import Linear, Split
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.specs.optimizer import get_update_rule
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import flatten_items
from tests.samples.small_plans import make_small_plan, small_plan_sections

H100 = "h100-sxm5-80gb"


def flat_kernels(items):
    return [item for item, _ in flatten_items(tuple(items), "forward") if type(item) is KernelWork]


def fixed_point_plan_sections(**training):
    sections = small_plan_sections(device="diannao", precision="fixed16")
    sections["training"] |= training
    return sections


def test_gemm_operands_are_cast_to_fp8_but_outputs_are_not():
    # X is 32 x 64 and A is 64 x 128. The cast reads each element twice in two bytes and writes one.
    # The GEMM reads one byte each and writes 4096 outputs in two.
    linear = Linear("up", rows_per_sample=32, in_features=64, out_features=128, split=Split.COLUMN)
    cast_kernel, fp8_gemm = linear.forward(ShardSpec(samples=1, quantization=QuantizationSpec(1.0)))
    assert cast_kernel.bytes_accessed == (2 + 2 + 1) * (2048 + 8192)
    assert fp8_gemm.bytes_accessed == 1 * (2048 + 8192) + 2 * 4096
    (bf16_gemm,) = linear.forward(ShardSpec(samples=1))
    assert (fp8_gemm.flop, fp8_gemm.rows, fp8_gemm.inner) == (bf16_gemm.flop, 32, 64)
    assert (fp8_gemm.is_low_precision, bf16_gemm.is_low_precision) == (True, False)


def test_backward_transposes_the_fp8_operands():
    """The dgrad casts Y's 32 x 128 gradient and transposes A in fp8.

    The wgrad transposes X and Y's gradient. If X is gathered from four ranks, each casts a quarter.
    """
    linear = Linear("up", rows_per_sample=32, in_features=64, out_features=128, split=Split.COLUMN)
    shard = ShardSpec(samples=1, quantization=QuantizationSpec(1.0))
    dgrad_casts, *_ = linear.backward_input(shard)
    assert dgrad_casts.bytes_accessed == (2 + 2 + 1) * 4096 + 2 * 8192
    wgrad_transposes, *_ = linear.backward_weight(shard)
    assert wgrad_transposes.bytes_accessed == 2 * (2048 + 4096)
    sharded_cast = ShardSpec(
        samples=1, tp_size=4, sp_size=4, quantization=QuantizationSpec(1.0, num_shards=4)
    )
    forward_casts, *_ = linear.forward(sharded_cast)
    assert forward_casts.bytes_accessed == (2 + 2 + 1) * (2048 / 4 + 8192 / 4)


def test_only_weight_gemms_of_blocks_run_in_fp8():
    model = make_small_plan().build_model()
    shard = ShardSpec(samples=1, quantization=QuantizationSpec(1.0))
    head, block = (build_layer_passes(model.layers[i], shard, "none") for i in (-1, 1))
    assert not any(kernel.is_low_precision for kernel in flat_kernels(head.forward))
    names = [kernel.name for kernel in flat_kernels(block.forward) if kernel.is_low_precision]
    assert names == ["qkv F", "projection F", "fc1 F", "fc2 F"]


def test_fp8_changes_throughput_but_not_memory_or_communication():
    options = {"tensor": 2, "data": 2, "hidden": 2048, "device": H100}
    bf16 = simulate(make_small_plan(**options, precision="bf16"))
    fp8 = simulate(make_small_plan(**options, precision="fp8"))
    assert bf16.memory == fp8.memory
    assert bf16.ledger == fp8.ledger
    cost_model = fp8.job.cost_model
    peak = fp8.job.cluster.device.peak
    assert (peak["bf16"], peak["fp8"]) == (
        cost_model.peak_flops,
        cost_model.low_precision_peak_flops,
    )


def test_large_gemm_runs_at_the_fp8_rate():
    cost_model = build_job(freeze_plan(make_small_plan(device=H100, precision="fp8"))).cost_model
    linear = Linear("up", rows_per_sample=65536, in_features=16384, out_features=65536)
    _, fp8_gemm = linear.forward(ShardSpec(samples=1, quantization=QuantizationSpec(1.0)))
    (bf16_gemm,) = linear.forward(ShardSpec(samples=1))
    ratio = cost_model.kernel_time(bf16_gemm) / cost_model.kernel_time(fp8_gemm)
    # The data sheet's ratio is 1979 / 989, times the profile's FP8 efficiency. The power credit
    # for memory traffic adds half a percent.
    efficiency = cost_model.profile.narrow_efficiency * cost_model.profile.narrow_sustained
    assert ratio == pytest.approx(1979 / 989 * efficiency, rel=1e-2)


@pytest.mark.parametrize("device", ["a100-sxm4-80gb", H100])
def test_bf16_gemms_are_as_fast_as_fp16(device):
    linear = Linear("up", rows_per_sample=65536, in_features=16384, out_features=65536)
    (kernel,) = linear.forward(ShardSpec(samples=1))
    fp16, bf16 = (
        build_job(freeze_plan(make_small_plan(device=device, precision=name))).cost_model
        for name in ("fp16", "bf16")
    )
    assert bf16.kernel_time(kernel) == fp16.kernel_time(kernel)


def test_fp8_step_time_is_equal_in_the_event_and_analytical_engines():
    job = build_job(
        freeze_plan(make_small_plan(pipeline=2, data=2, device=H100, precision="fp8", overlap=True))
    )
    analytical, event = (
        simulate_timeline(job, "analytical").step_time,
        simulate_timeline(job, "event").step_time,
    )
    assert analytical == pytest.approx(event, rel=1e-9)


def test_fixed_point_keeps_no_master_copy():
    # Per parameter: weight and gradient of two bytes, and two states of two for Adam,
    # where mixed precision keeps a master copy and states of four.
    assert get_update_rule("adam").state_bytes("fixed16") == 4
    assert get_update_rule("adam").state_bytes("fp16", has_master=True) == 12
    # Gradient read (2), weight and momentum read and written (8), gradient cleared (2).
    assert get_update_rule("momentum").bytes_accessed("fixed16") == 12
    assert get_update_rule("momentum").bytes_accessed("fp32") == 24


def test_fixed16_plan_stores_two_bytes_per_value_and_ignores_the_binary_point():
    result = simulate(Plan.from_mapping(fixed_point_plan_sections(fraction=14)))
    num_params = result.memory.weights / 2
    assert result.memory.gradients == 2 * num_params
    assert result.memory.optimizer == 4 * num_params
    assert result.job.cost_model.peak_flops == 452e9
    default_fraction = simulate(Plan.from_mapping(fixed_point_plan_sections()))
    assert default_fraction.step_time_s == result.step_time_s


@pytest.mark.parametrize(
    ("training", "device", "problem"),
    [
        ({"precision": "fp8"}, "a100-sxm4-80gb", "does not support fp8"),
        ({"precision": "fixed16"}, H100, "does not support fixed16"),
        ({"precision": "bf16", "fraction": 8}, H100, "only to fixed-point formats"),
        (
            {"precision": "fixed16", "gradient_precision": "fp32"},
            "diannao",
            "fixed-point training uses a single format",
        ),
    ],
)
def test_unsupported_precisions_are_rejected(training, device, problem):
    sections = small_plan_sections(device=device)
    sections["training"] = training
    with pytest.raises(PlanError, match=problem):
        Plan.from_mapping(sections)


def make_te_fp8_plan(group="none", **options):
    sections = small_plan_sections(precision="fp8", device=H100, sequence=True, **options)
    sections["model"] |= {"kernels": "engine", "attention": "flash", "dropout": False}
    sections["training"]["amax_reduction_group"] = group
    return Plan.from_mapping(sections)


def test_all_gathers_carry_fp8_but_reduce_scatters_do_not():
    """A block on t = 2 TP ranks has 6 all-gathers and 4 reduce-scatters of s h.

    The all-gathers feed GEMMs and carry 1 byte per element in fp8. The reduce-scatters carry 2. So
    do the 3 all-gathers and 2 reduce-scatters of embedding and head.
    """
    activation_elements = 32 * 64
    bf16_plan = make_small_plan(tensor=2, sequence=True, device=H100, precision="bf16")
    for plan, dtype_bytes in ((bf16_plan, 2), (make_te_fp8_plan(tensor=2), 1)):
        bytes_by_key = {(row.op, row.axis): row.bytes for row in simulate(plan).ledger}
        gathered = 6 * dtype_bytes + 3 * 2
        assert bytes_by_key["all-gather", "tensor"] == 2 * activation_elements * gathered
        assert bytes_by_key["reduce-scatter", "tensor"] == 2 * activation_elements * (4 + 2) * 2


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_stage_wide_amax_all_reduce_uses_a_tree(topology):
    plan = make_te_fp8_plan("stage", tensor=2, data=2, microbatches=2).replace(algorithm="library")
    one_gpu_per_node = {"cluster.nodes": 4, "cluster.gpus_per_node": 1}
    result = simulate(plan.replace({"cluster.network.topology": topology} | one_gpu_per_node))
    assert (topology == "ring") == (result.job.routed is not None)
    rows, _ = result.messages
    algorithms = {row.kind.algorithm for row in rows if row.kind.axis == "stage"}
    assert algorithms == {"tree" if topology == "ring" else "double-binary-tree"}


@pytest.mark.parametrize(("group", "groups"), [("tensor", 2), ("stage", 1)])
def test_amaxes_are_all_reduced_after_each_pass(group, groups):
    """Each of 2 stages has one block with 4 GEMMs and runs 2 micro-batches.

    A GEMM has 3 fp32 amaxes forward and 2 backward, so each group sends 48 B and 32 B.
    """
    options = {"tensor": 2, "data": 2, "pipeline": 2, "microbatches": 2}
    plan = make_te_fp8_plan(group, **options)
    baseline_plan = make_te_fp8_plan(**options)
    totals, baseline_totals = (
        {(row.op, row.axis): (row.bytes, row.count) for row in simulate(variant).ledger}
        for variant in (plan, baseline_plan)
    )
    baseline = baseline_totals.get(("all-reduce", group), (0, 0))
    size, count = totals["all-reduce", group]
    assert size - baseline[0] == groups * 2 * 2 * (48 + 32)
    assert count - baseline[1] == groups * 2 * 2 * 2


@pytest.mark.parametrize("is_folded", [True, False])
def test_step_time_with_amax_all_reduces_is_equal_in_both_engines(is_folded):
    options = {"tensor": 2, "data": 2, "pipeline": 2, "per_node": 4}
    job = build_job(freeze_plan(make_te_fp8_plan("stage", **options)), is_folded=is_folded)
    analytical, event = (
        simulate_timeline(job, "analytical").step_time,
        simulate_timeline(job, "event").step_time,
    )
    assert analytical == pytest.approx(event, rel=1e-9)
