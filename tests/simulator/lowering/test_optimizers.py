"""Optimizer state and memory traffic per parameter, against closed forms."""

import math

import pytest

from rehearsal.models.kernel_work import KernelWork
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.data_parallel.muon import iter_muon_items
from rehearsal.simulator.lowering.data_parallel.optimizer_step import build_cpu_optimizer_step
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.planning.specs.optimizer import get_update_rule
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.host_rates import estimate_host_rates
from tests.samples.small_plans import make_small_plan

LBFGS_HISTORY = 5


@pytest.mark.parametrize(
    ("optimizer", "states"),
    [("sgd", 0), ("momentum", 1), ("adagrad", 1), ("adam", 2), ("lbfgs", 2 * LBFGS_HISTORY + 2)],
)
@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (1, 4)])
def test_optimizer_state_is_fp32_plus_a_master_copy(optimizer, states, zero, shards):
    """L-BFGS has n steps, n gradient differences, a gradient and a direction."""
    plan = make_small_plan(data=4).replace(
        {
            "training.optimizer": optimizer,
            "training.history": LBFGS_HISTORY,
            "parallelism.zero": zero,
        }
    )
    gpu_memory = peak_breakdown_and_rank(schedule_plan(freeze_plan(plan)))[0]
    num_params = gpu_memory.weights / 2
    assert gpu_memory.optimizer == 4 * (states + 1) * num_params / shards


@pytest.mark.parametrize("optimizer", ["adam", "lbfgs", "sgd"])
def test_history_is_reported_as_unused_except_with_lbfgs(optimizer):
    plan = make_small_plan().replace({"training.optimizer": optimizer, "training.history": 3})
    assert ("training.history" in find_unused_keys(freeze_plan(plan))) == (optimizer != "lbfgs")


def test_lbfgs_memory_traffic_and_state_grow_with_its_history_length():
    """The update takes 5 memory passes, each history pair 10, and bookkeeping 9.

    A pair needs 2 dot products of 2 vectors and 2 additions of 3.
    """
    num_memory_passes = 4 + 1 + 2 * (2 + 3) * LBFGS_HISTORY + 9
    assert get_update_rule("lbfgs", LBFGS_HISTORY).bytes_accessed("fp32") == 4 * num_memory_passes
    assert get_update_rule("lbfgs", LBFGS_HISTORY).state_bytes("fp32") == 4 * (
        2 * LBFGS_HISTORY + 2
    )
    assert get_update_rule("lbfgs").scratch_bytes == 4


def test_adagrad_has_the_memory_traffic_of_momentum():
    """Weight and one state read and written, gradient read and cleared: 6 passes."""
    assert get_update_rule("adagrad").bytes_accessed("fp32") == 4 * 6
    assert get_update_rule("momentum").bytes_accessed("fp32") == 4 * 6


def test_adam_needs_no_scratch_memory():
    assert get_update_rule("adam").scratch_bytes == 0


def test_8bit_adam_and_adafactor_have_compact_state():
    """8-bit Adam has one fp32 scale per 256 values; Adafactor's state is negligible."""
    assert get_update_rule("adam-8bit").state_bytes("fp32") == 2 * (1 + 4 / 256)
    assert get_update_rule("adam-8bit").state_bytes("bf16", has_master=True) == 4 + 2 * (
        1 + 4 / 256
    )
    assert get_update_rule("adafactor").state_bytes("fp32") == 0
    assert get_update_rule("adafactor").state_bytes("bf16") == 0
    # SGD's traffic plus both states read and written, or plus three more passes.
    sgd_bytes = get_update_rule("sgd").bytes_accessed("fp32")
    assert get_update_rule("adam-8bit").bytes_accessed("fp32") == sgd_bytes + 4 * (1 + 4 / 256)
    assert get_update_rule("adafactor").bytes_accessed("fp32") == sgd_bytes + 4 * 3


@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (1, 4), (3, 4)])
def test_muon_flop_and_message_sizes_match_one_orthogonalization_per_matrix(zero, shards):
    plan = make_small_plan(data=4).replace({"training.optimizer": "muon", "parallelism.zero": zero})
    job = schedule_plan(freeze_plan(plan))
    model = job.model
    matrices = [
        tensor.shape
        for layer in model.layers
        if layer.role == "block"
        for operator in layer.operators
        for tensor in operator_parameter_shapes(operator)
        if len(tensor.shape) == 2
    ]
    # The busiest rank has whole matrices of each shape.
    shares = {shape: math.ceil(matrices.count(shape) / shards) for shape in matrices}
    flop = sum(
        5 * 2 * min(shape) ** 2 * (2 * max(shape) + min(shape)) * share
        for shape, share in shares.items()
    )
    items = list(iter_muon_items(freeze_plan(plan), job.stages))
    kernels = [item for item in items if isinstance(item, KernelWork)]
    assert sum(kernel.flop for kernel in kernels) == pytest.approx(flop)
    message_sizes = [item.num_bytes for item in items if isinstance(item, Message)]
    # Under ZeRO-1, the owner of a matrix has all of its gradient.
    expected_sizes = [2 * m * n * share for (m, n), share in shares.items() if zero == 3]
    assert sorted(message_sizes) == sorted(2 * expected_sizes)


@pytest.mark.parametrize(("zero", "shards"), [(0, 1), (2, 4)])
def test_offloaded_optimizer_copies_gradients_and_updates_on_the_host(zero, shards):
    """T = (2 + 2) P / link + 32 P / memory: Adam's 8 passes in fp32."""
    plan = make_small_plan(data=4).replace({"training.offload": True, "parallelism.zero": zero})
    job = build_job(freeze_plan(plan))
    gpu_memory = peak_breakdown_and_rank(job)[0]
    assert (gpu_memory.optimizer, gpu_memory.updating) == (0, 0)
    num_updated = job.model.parameters / shards
    rates = estimate_host_rates(job.cluster, job.cost_model.profile)
    timing = job.cost_model.item_timing(
        build_cpu_optimizer_step(freeze_plan(plan), num_updated), "step"
    )
    assert timing.device_time == pytest.approx(
        num_updated * (4 / rates.copy_bandwidth + 32 / rates.optimizer_bandwidth)
    )
    (optimizer_op,) = [op for op in job.workload.ops if op.name == "optimizer"]
    assert optimizer_op.sequence.items[-1] == build_cpu_optimizer_step(
        freeze_plan(plan), num_updated
    )


def test_muon_rejects_offloading():
    """Its GEMMs run on the GPU, which would not have the optimizer state."""
    overrides = {"training.offload": True, "training.optimizer": "muon"}
    with pytest.raises(PlanError, match=r"training\.offload"):
        make_small_plan(data=4).replace(overrides)
