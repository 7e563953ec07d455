"""The torch modules match the simulator's description of each model."""

import pytest

torch = pytest.importorskip("torch")

from torch.nn.attention import SDPBackend, sdpa_kernel  # noqa: E402
from torch.utils.flop_counter import FlopCounterMode  # noqa: E402

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch  # noqa: E402
from rehearsal.models.catalogue import create_model  # noqa: E402
from rehearsal.models.parameter_shapes import operator_parameter_shapes  # noqa: E402

BATCH_SIZE = 3
DIMENSIONS = {"layers": 2, "hidden": 16, "heads": 4, "sequence_length": 8, "vocabulary": 32}
LLAMA_DIMENSIONS = DIMENSIONS | {"feed_forward": 24}
MLA_DIMENSIONS = {"kv_lora_rank": 8, "qk_nope_head_dim": 4, "qk_rope_head_dim": 2, "v_head_dim": 6}
CASES = {
    "mlp": ("mlp", {"widths": [6, 8, 4]}),
    "gpt": ("gpt", DIMENSIONS),
    "gpt with flash attention": ("gpt", DIMENSIONS | {"attention": "flash"}),
    "bert": ("bert", DIMENSIONS),
    "llama": ("llama", LLAMA_DIMENSIONS | {"kv_heads": 2}),
    "llama with eager attention": ("llama", LLAMA_DIMENSIONS | {"attention": "materialized"}),
    "mixture of experts": (
        "llama",
        LLAMA_DIMENSIONS | {"experts": 4, "top_k": 2, "shared_experts": 1, "dense_layers": 1},
    ),
    "latent attention": ("llama", LLAMA_DIMENSIONS | MLA_DIMENSIONS | {"q_lora_rank": 6}),
    "latent attention, full queries": (
        "llama",
        LLAMA_DIMENSIONS | MLA_DIMENSIONS | {"q_lora_rank": 0},
    ),
}


@pytest.fixture(params=CASES.values(), ids=list(CASES))
def model(request):
    return create_model(*request.param)


def count_step_flops(model, network, batch_size=BATCH_SIZE):
    """Return the forward FLOPs, the backward FLOPs and the loss.

    Torch 2.13 counts the two GEMMs of math attention, but not the CPU's fused kernel, so attention
    uses the math backend here.
    """
    inputs, targets = make_random_batch(model, batch_size)
    inputs = inputs if isinstance(inputs, tuple) else (inputs,)
    with sdpa_kernel(SDPBackend.MATH):
        with FlopCounterMode(display=False) as forward_counter:
            outputs = network(*inputs)
        loss_value = get_loss_function(model)(outputs, targets)
        with FlopCounterMode(display=False) as backward_counter:
            loss_value.backward()
    return forward_counter.get_total_flops(), backward_counter.get_total_flops(), loss_value


def test_torch_layer_parameter_counts_match_the_simulated_model(model):
    network = build_module(model)
    seen_ids = set()
    for layer_spec, layer in zip(model.layers, network.layers, strict=True):
        numel_by_id = {id(p): p.numel() for p in layer.parameters() if id(p) not in seen_ids}
        seen_ids |= set(numel_by_id)
        assert layer_spec.parameters == sum(numel_by_id.values())
    assert model.parameters == sum(p.numel() for p in network.parameters())


def test_torch_parameter_shapes_match_the_simulated_model_in_order(model):
    network = build_module(model, device="meta")
    seen_ids = set()
    for layer_spec, layer in zip(model.layers, network.layers, strict=True):
        new_parameters = [p for p in layer.parameters() if id(p) not in seen_ids]
        seen_ids |= {id(p) for p in new_parameters}
        shapes = [tuple(p.shape) for p in new_parameters]
        tensors = (
            tensor for op in layer_spec.operators for tensor in operator_parameter_shapes(op)
        )
        assert [tensor.shape for tensor in tensors] == shapes


def test_tensor_sizes_sum_to_the_operator_parameter_count(model):
    for layer in model.layers:
        for operator in layer.operators:
            sizes = [tensor.elements for tensor in operator_parameter_shapes(operator)]
            assert operator.parameters == sum(sizes)


def test_torch_flop_counter_matches_the_predicted_forward_and_backward_flops(model):
    forward_flop, backward_flop, _ = count_step_flops(model, build_module(model))
    assert BATCH_SIZE * model.forward_flop() == forward_flop
    assert BATCH_SIZE * model.backward_flop() == backward_flop


def test_every_parameter_gets_a_gradient(model):
    network = build_module(model)
    *_, loss_value = count_step_flops(model, network)
    assert torch.isfinite(loss_value)
    names_without_grad = [name for name, p in network.named_parameters() if p.grad is None]
    assert names_without_grad == []


def test_torch_layer_output_sizes_match_the_simulated_model(model):
    network = build_module(model)
    activations, _ = make_random_batch(model, BATCH_SIZE)
    activations = activations if isinstance(activations, tuple) else (activations,)
    for layer_spec, layer in list(zip(model.layers, network.layers, strict=True))[:-1]:
        activations = layer(*activations)
        activations = activations if isinstance(activations, tuple) else (activations,)
        assert BATCH_SIZE * layer_spec.output_elements == sum(
            tensor.numel() for tensor in activations
        )


def test_same_seed_gives_the_same_weights(model):
    first_module, second_module = build_module(model, seed=3), build_module(model, seed=3)
    for first_weight, second_weight in zip(
        first_module.parameters(), second_module.parameters(), strict=True
    ):
        assert torch.equal(first_weight, second_weight)
    assert first_module is not second_module


def test_loss_is_a_mean_over_samples(model):
    network = build_module(model)
    inputs, targets = make_random_batch(model, 2)
    batch_loss = get_loss_function(model)(network(inputs), targets)
    sample_losses = []
    for sample in (slice(0, 1), slice(1, 2)):
        sample_targets = (
            targets[sample]
            if torch.is_tensor(targets)
            else [head_targets[sample] for head_targets in targets]
        )
        sample_losses.append(get_loss_function(model)(network(inputs[sample]), sample_targets))
    torch.testing.assert_close(batch_loss, sum(sample_losses) / 2)
