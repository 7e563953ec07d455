"""Splitting a module by pipeline stage, TP rank or sequence does not change its results."""

from copy import deepcopy

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.models import (  # noqa: E402
    StageModule,
    build_module,
    get_loss_function,
    make_random_batch,
)
from rehearsal.calibration.backend.models.model_module import (  # noqa: E402
    materialize_module,
    set_token_positions,
)
from rehearsal.models.catalogue import create_model  # noqa: E402
from rehearsal.models.dataflow import LAYER_INPUT, PREVIOUS_OUTPUT  # noqa: E402
from rehearsal.models.operators import Split  # noqa: E402

DIMENSIONS = {"layers": 3, "hidden": 16, "heads": 4, "sequence_length": 8, "vocabulary": 32}
LLAMA_DIMENSIONS = DIMENSIONS | {"feed_forward": 24}
MLA_DIMENSIONS = {"kv_lora_rank": 8, "qk_nope_head_dim": 4, "qk_rope_head_dim": 2, "v_head_dim": 6}
CASES = {
    "gpt": ("gpt", DIMENSIONS),
    "bert": ("bert", DIMENSIONS),
    "llama": ("llama", LLAMA_DIMENSIONS | {"kv_heads": 2}),
    "mixture of experts": ("llama", LLAMA_DIMENSIONS | {"experts": 4, "top_k": 2}),
    "latent attention": ("llama", LLAMA_DIMENSIONS | MLA_DIMENSIONS | {"q_lora_rank": 6}),
}


@pytest.fixture(params=CASES.values(), ids=list(CASES))
def model(request):
    return create_model(*request.param)


def shard_module(module, operator, rank, tp_size):
    """Return a copy of a module with one tensor-parallel rank's weight shard."""
    module = deepcopy(module)
    if operator.split not in {Split.COLUMN, Split.ROW}:
        return module
    weight = module.weight.detach()
    output_dim, input_dim = (0, 1) if weight.dim() == 2 else (2, 1)
    is_column = operator.split is Split.COLUMN
    weight_shard = weight.chunk(tp_size, output_dim if is_column else input_dim)[rank]
    module.weight = torch.nn.Parameter(weight_shard.contiguous())
    if getattr(module, "bias", None) is not None:
        bias = module.bias.detach()
        # Only one rank of a row-parallel layer adds the bias.
        local_bias = bias.chunk(tp_size)[rank] if is_column else bias * (rank == 0)
        module.bias = torch.nn.Parameter(local_bias)
    return module


def run_tensor_parallel(layer, inputs, tp_size):
    """Run a layer on emulated TP ranks, summing the outputs of row-parallel GEMMs."""
    values_by_rank = [{LAYER_INPUT: inputs, PREVIOUS_OUTPUT: inputs} for _ in range(tp_size)]
    for step in layer.steps:
        operator = step.operator
        outputs = []
        for rank, values in enumerate(values_by_rank):
            module = layer.get_submodule(step.module_name)
            module = shard_module(module, operator, rank, tp_size)
            outputs.append(module(*(values[name] for name in step.input_names)))
        if operator.split is Split.ROW:
            outputs = [sum(outputs)] * tp_size
        for values, output in zip(values_by_rank, outputs, strict=True):
            values[operator.name] = values[PREVIOUS_OUTPUT] = output
    return [values[PREVIOUS_OUTPUT] for values in values_by_rank]


def test_tensor_parallel_weight_shards_reproduce_the_block_output(model):
    block = build_module(model).layers[1]
    inputs = torch.randn(2, 8, 16, generator=torch.Generator().manual_seed(1))
    expected = block(inputs)
    for output in run_tensor_parallel(block, inputs, tp_size=2):
        torch.testing.assert_close(output, expected, rtol=1e-5, atol=1e-5)


def test_pipeline_stages_run_in_turn_reproduce_the_full_model_output(model):
    full_network = build_module(model, seed=5)
    inputs, _ = make_random_batch(model, 2)
    layer_ranges = (range(2), range(2, len(model.layers)))
    chunks = [
        StageModule(build_module(model, device="meta"), layer_range) for layer_range in layer_ranges
    ]
    activations = inputs
    for chunk in chunks:
        materialize_module(chunk, "cpu", seed=5)
        activations = chunk(activations)
    expected = full_network(inputs)
    activations, expected = (
        output if isinstance(output, tuple) else (output,) for output in (activations, expected)
    )
    for actual_tensor, expected_tensor in zip(activations, expected, strict=True):
        assert torch.equal(actual_tensor, expected_tensor)


@pytest.mark.parametrize("family", ["gpt", "bert"])
def test_embedding_output_depends_on_the_tokens_when_dropout_is_off(family):
    embedding = build_module(create_model(family, DIMENSIONS | {"dropout": False})).layers[0]
    tokens = torch.zeros((1, DIMENSIONS["sequence_length"]), dtype=torch.long)
    assert not torch.equal(embedding(tokens), embedding(tokens + 1))


def test_pipeline_stages_keep_the_parameter_names_of_the_full_model(model):
    full_network = build_module(model, device="meta")
    names = [
        name
        for layer_range in (range(2), range(2, len(model.layers)))
        for name, _ in StageModule(full_network, layer_range).named_parameters()
    ]
    # A tied weight has a second name if its embedding is in another chunk.
    tied_names = [name for name in names if name.endswith("logits.weight")]
    expected = [name for name, _ in full_network.named_parameters()]
    assert expected == [name for name in names if name in expected or name not in tied_names]


def test_position_embedding_uses_context_parallel_positions():
    embedding = build_module(create_model("gpt", DIMENSIONS)).layers[0]
    tokens = torch.arange(8)[None]
    expected = embedding(tokens)[:, 4:]
    set_token_positions(embedding, torch.arange(4, 8))
    assert torch.equal(expected, embedding(tokens[:, 4:]))


def test_rope_uses_context_parallel_positions():
    qkv_layout = build_module(create_model("llama", LLAMA_DIMENSIONS)).layers[1].qkv_layout
    qkv = torch.randn(1, 8, 48, generator=torch.Generator().manual_seed(1))
    expected = [heads[:, :, 4:] for heads in qkv_layout(qkv)]
    set_token_positions(qkv_layout, torch.arange(4, 8))
    for expected_heads, actual_heads in zip(expected, qkv_layout(qkv[:, 4:]), strict=True):
        assert torch.equal(expected_heads, actual_heads)


@pytest.mark.parametrize(("family", "is_causal"), [("gpt", True), ("bert", False)])
def test_only_causal_models_mask_later_tokens(family, is_causal):
    network = build_module(create_model(family, DIMENSIONS))
    tokens = torch.arange(8)[None]
    changed_tokens = tokens.clone()
    changed_tokens[0, 7] = 31
    logits = [network(sequence) for sequence in (tokens, changed_tokens)]
    before, after = (
        (output[0] if isinstance(output, tuple) else output)[:, :7] for output in logits
    )
    assert is_causal is torch.equal(before, after)


def test_flash_attention_matches_materialized_attention():
    materialized, flash = (
        build_module(
            create_model("llama", LLAMA_DIMENSIONS | {"kv_heads": 2, "attention": attention})
        )
        for attention in ("materialized", "flash")
    )
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(materialized(tokens), flash(tokens), rtol=1e-4, atol=1e-5)


def compute_gradients(network, model):
    inputs, targets = make_random_batch(model, 2)
    get_loss_function(model)(network(inputs), targets).backward()
    return [parameter.grad for parameter in network.parameters()]


def test_selective_recompute_keeps_gradients_equal():
    model = create_model("gpt", DIMENSIONS)
    baseline, recomputing = build_module(model), build_module(model)
    for layer in recomputing.layers:
        layer.recomputes_attention = True
    gradient_pairs = zip(
        compute_gradients(baseline, model), compute_gradients(recomputing, model), strict=True
    )
    for expected, actual in gradient_pairs:
        torch.testing.assert_close(actual, expected)


def test_identical_experts_act_like_one_dense_mlp():
    # If all experts have the same weights, dispatch and combine must give each token that one MLP's
    # output, regardless of the row order.
    model = create_model("llama", LLAMA_DIMENSIONS | {"layers": 1, "experts": 4, "top_k": 2})
    block = build_module(model).layers[1]
    with torch.no_grad():
        for module in (block.experts_gate_up, block.experts_down):
            module.weight.copy_(module.weight[:1].expand_as(module.weight).clone())
    tokens = torch.randn(2, 8, 16, generator=torch.Generator().manual_seed(1))
    routes = block.routing(block.router(tokens))
    routed_tokens = block.dispatch(tokens, routes)
    routed_tokens = block.experts_swiglu(block.experts_gate_up(routed_tokens), routes)
    actual = block.combine(block.experts_down(routed_tokens), routes)
    up_weight, down_weight = block.experts_gate_up.weight[0], block.experts_down.weight[0]
    expected = block.experts_swiglu(tokens @ up_weight) @ down_weight
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-5)
