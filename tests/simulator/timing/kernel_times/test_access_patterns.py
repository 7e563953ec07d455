"""Memory-bound kernels are timed by their access pattern, on each GPU."""

from dataclasses import replace

import pytest

from rehearsal.models.catalogue import create_model
from rehearsal.models.elementwise.memory_passes import MemoryPass
from rehearsal.models.kernel_work import ShardSpec, memory_kernel
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.timing.kernel_times.memory_bound import memory_bound_time

H100, H200, MI300X = "h100-sxm5-80gb", "h200-sxm-141gb", "mi300x"
ELEMENTS = 1e8
STREAMING = memory_kernel("", 4 * ELEMENTS)
STRIDED = replace(STREAMING, passes=(MemoryPass("strided", 4 * ELEMENTS, ELEMENTS),))
SMALL_LLAMA = {"name": "llama3-8b", "layers": 1, "sequence_length": 2048}


def make_plan(device=H100, model=SMALL_LLAMA, samples=1, **overrides):
    mapping = {
        "model": model,
        "batch": {"global": samples, "micro": samples},
        "cluster": {"device": device, "gpus_per_node": 1},
    }
    dotted = {key.replace("__", "."): value for key, value in overrides.items()}
    return resolve_plan(Plan.from_mapping(mapping, dotted))


def class_times(*args, **overrides):
    return kernel_class_times(build_job(make_plan(*args, **overrides)))


def test_strided_kernels_do_not_gain_from_more_bandwidth():
    h100, h200 = (build_cost_model(make_plan(device)).device_rates for device in (H100, H200))
    assert memory_bound_time(STRIDED, h200) == pytest.approx(memory_bound_time(STRIDED, h100))
    assert memory_bound_time(STREAMING, h200) < 0.75 * memory_bound_time(STREAMING, h100)
    assert memory_bound_time(STRIDED, h100) > 2 * memory_bound_time(STREAMING, h100)


def test_a_stated_efficiency_is_final():
    rates = build_cost_model(make_plan()).device_rates
    stated = replace(rates, profile=replace(rates.profile, stated=frozenset({"memory_efficiency"})))
    assert memory_bound_time(STRIDED, stated) == memory_bound_time(STREAMING, rates)


def test_the_optimizer_is_no_slower_in_an_eager_model():
    eager, fused = (class_times(model__kernels=kernels) for kernels in ("huggingface", "engine"))
    assert eager["optimizer"] == pytest.approx(fused["optimizer"])
    assert eager["elementwise"] > 1.5 * fused["elementwise"]


def test_a_compiled_model_compiles_its_loss_unless_told_otherwise():
    compiled = class_times(model__kernels="compiled")["loss"]
    outside = class_times(model__kernels="compiled", model__fused_loss=False)["loss"]
    assert outside == pytest.approx(class_times(model__kernels="eager")["loss"])
    assert outside > 4 * compiled


def test_only_eager_16_bit_batch_norm_is_slow_on_rocm():
    def norm_time(device, kernels, precision):
        keys = {"model__kernels": kernels, "training__precision": precision}
        return class_times(device, {"name": "resnet-18"}, 256, **keys)["batch_norm"]

    assert norm_time(MI300X, "eager", "bf16") > 3 * norm_time(H100, "eager", "bf16")
    assert norm_time(MI300X, "compiled", "bf16") < norm_time(H100, "compiled", "bf16")
    assert norm_time(MI300X, "eager", "fp32") < norm_time(H100, "eager", "fp32")


def test_only_pytorchs_own_pooling_is_limited_by_the_sms():
    eager, compiled = (
        class_times(H100, {"name": "resnet-18"}, 256, model__kernels=kernels)["pooling"]
        for kernels in ("eager", "compiled")
    )
    assert eager > 3 * compiled


@pytest.mark.parametrize("attention", ["flash", "materialized"])
@pytest.mark.parametrize("name", ["llama3-8b", "gpt3-175b"])
@pytest.mark.parametrize(
    "kernels", ["library", "engine", "compiled", "xla", "eager", "huggingface-autocast"]
)
def test_passes_are_part_of_their_kernels_bytes(name, kernels, attention):
    model = create_model(name, {"kernels": kernels, "attention": attention, "layers": 1})
    shard = ShardSpec(samples=3, tp_size=2)
    for operator in (operator for layer in model.layers for operator in layer.operators):
        for kernel in (*operator.forward(shard), *operator.backward_input(shard)):
            pass_bytes = sum(memory_pass.bytes_accessed for memory_pass in kernel.passes)
            assert pass_bytes <= kernel.bytes_accessed * (1 + 1e-9), kernel.name
