"""A module's real training step on the CPU, measured by PyTorch's own tools."""

import torch
from torch.distributed._tools.mem_tracker import MemTracker
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode

from rehearsal import Plan
from rehearsal.calibration.capture.user_module import call_build, compute_loss
from tests.installation.releases import has_recent_transformers

aten = torch.ops.aten

# The first releases of transformers 5 compute the rotary frequencies with a small GEMM.
FLOP_TOLERANCE = 1e-12 if has_recent_transformers() else 1e-4


def _attention_flop(query, key, value, *_, **__):
    batch, heads, num_queries, head_dim = query
    return 2 * batch * heads * num_queries * key[2] * (head_dim + value[3])


def _grouped_mm_flop(left, right, *_, **__):
    return 2 * left[-2] * left[-1] * right[-1]


def _convolution_backward_flop(gradient, image, weight, *options, **__):
    """FlopCounterMode's own formula ignores `groups` in the weight gradient."""
    is_transposed, output_mask = options[4], options[7]
    num_positions = torch.Size((image if is_transposed else gradient)[2:]).numel()
    return 2 * image[0] * num_positions * torch.Size(weight).numel() * sum(output_mask[:2])


_FLOP_FORMULAS = {
    aten._scaled_dot_product_flash_attention_for_cpu: _attention_flop,
    aten._scaled_dot_product_flash_attention_for_cpu_backward: (
        lambda _, *shapes, **__: 2 * _attention_flop(*shapes)
    ),
    aten._grouped_mm: _grouped_mm_flop,
    aten.convolution_backward: _convolution_backward_flop,
}


def measure_real_step(build, batch_size, seq_len=None, num_microbatches=1):
    """Return the trainable parameters, FLOP per pass and peak bytes of an Adam step."""
    module, inputs = call_build(build, batch_size, seq_len)
    trainable = [tensor for tensor in module.parameters() if tensor.requires_grad]
    optimizer = torch.optim.Adam(trainable, fused=True)
    with FlopCounterMode(display=False, custom_mapping=_FLOP_FORMULAS) as counter:
        compute_loss(module, inputs)[0].backward()
    parameters = sum(tensor.numel() for tensor in trainable if tensor.grad is not None)
    optimizer.step()
    optimizer.zero_grad()
    # No module is registered: the tracker's hooks would keep tensors alive.
    tracker = MemTracker()
    tracker._mod_tracker = _NullModuleTracker()
    states = [tensor for state in optimizer.state.values() for tensor in state.values()]
    input_tensors = [tensor for tensor in tree_leaves(inputs) if torch.is_tensor(tensor)]
    tracker.track_external(*module.parameters(), *module.buffers(), *states, *input_tensors)
    with tracker:
        for _ in range(num_microbatches):
            compute_loss(module, inputs)[0].backward()
    peak = tracker.get_tracker_snapshot("peak")[torch.device("cpu")]["Total"]
    return parameters, counter.get_total_flops(), peak


class _NullModuleTracker:
    is_bw = False
    parents = frozenset()

    def __getattr__(self, _):
        return lambda *_: None

    __enter__ = __exit__ = lambda *_: None


def make_capture_plan(file, micro_batch=2, num_microbatches=1, gpus=1, seq_len=None, **sections):
    """Return an fp32 training plan for the traced PyTorch model that is stored in `file`."""
    model = {"file": str(file)} | ({"sequence_length": seq_len} if seq_len else {})
    parallelism = sections.get("parallelism", {})
    model_parallel_size = (
        parallelism.get("tensor", 1)
        * parallelism.get("pipeline", 1)
        * parallelism.get("context", 1)
    )
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {
                "global": micro_batch * num_microbatches * gpus // model_parallel_size,
                "micro": micro_batch,
            },
            "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": gpus},
            "training": {"precision": "fp32", "framework": "torch"},
            **sections,
        }
    )
