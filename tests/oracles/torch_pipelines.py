"""Run one rank of PyTorch's own pipeline schedules on a tiny Llama, and count a block's passes.

A fake process group stands for the other ranks. It shows errors and counts, but no values, no
deadlock and nothing of TP, CP, EP or a GPU's kernels.
"""

import warnings
from collections import Counter
from functools import cache, partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, _utils, schedules
from torch.nn import functional
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.checkpoint import create_selective_checkpoint_contexts

_SHAPE = (1, 4, 8)  # samples, tokens, width
_RANK = 1  # torch does not split the passes of the first stage
_SCHEDULES = {
    "gpipe": "GPipe",
    "1f1b": "1F1B",
    "interleaved": "Interleaved1F1B",
    "zb-v": "ZBVZeroBubble",
    "dualpipe-v": "DualPipeV",
}
_calls = Counter()


class PipelineJob(NamedTuple):
    """What decides how PyTorch runs a pipeline.

    Fields:
        checkpointing: "none", "full" or "operators".
        compilation: "none"; "wrapper" for `torch.compile(block)`; "method" for `block.compile()`;
            "function" for the activation function alone.
        fsdp: "none", "keep" or "reshard".
        is_fused: Whether Q, K and V share a weight, and so do the gate and up projections.
    """

    schedule: str
    pp_size: int = 2
    num_microbatches: int = 4
    checkpointing: str = "none"
    compilation: str = "none"
    fsdp: str = "none"
    is_fused: bool = False


@torch.library.custom_op("rehearsal_tests::probe", mutates_args=())
def _probe(tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Copy a tensor and count the call. Unlike a hook, this also runs in a compiled graph."""
    _calls[name] += 1
    return tensor.clone()


def _keep_name(ctx, inputs, output):
    ctx.name = inputs[1]


_probe.register_fake(lambda tensor, _: torch.empty_like(tensor))
_probe.register_autograd(
    lambda ctx, grad: (_probe(grad, f"{ctx.name} gradient"), None), setup_context=_keep_name
)


def _swiglu(gate, up):
    return functional.silu(gate) * up


class _Block(nn.Module):
    def __init__(self, job):
        super().__init__()
        width = _SHAPE[-1]

        def build_projections(count):
            widths = [count * width] if job.is_fused else [width] * count
            return nn.ModuleList(nn.Linear(width, each, bias=False) for each in widths)

        self.norms = nn.ModuleList(nn.RMSNorm(width) for _ in range(2))
        self.qkv = build_projections(3)
        self.gate_and_up = build_projections(2)
        self.out = nn.Linear(width, width, bias=False)
        self.down = nn.Linear(width, width, bias=False)
        is_compiled = job.compilation == "function"
        self.activation = torch.compile(_swiglu, backend="aot_eager") if is_compiled else _swiglu

    def forward(self, hidden):
        normed = _probe(self.norms[0](hidden), "block")
        qkv = torch.cat([linear(normed) for linear in self.qkv], -1).chunk(3, -1)
        hidden = hidden + self.out(functional.scaled_dot_product_attention(*qkv, is_causal=True))
        normed = self.norms[1](hidden)
        gate, up = torch.cat([linear(normed) for linear in self.gate_and_up], -1).chunk(2, -1)
        weight = _probe(self.down.weight, "weight")
        return hidden + functional.linear(self.activation(gate, up), weight)


def _build_stage_module(job, mesh):
    block = _Block(job)
    if job.checkpointing == "full":
        block = checkpoint_wrapper(block)
    elif job.checkpointing == "operators":
        contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.mm.default])
        block = checkpoint_wrapper(block, context_fn=contexts)
    if job.compilation == "wrapper":
        block = torch.compile(block, backend="aot_eager", fullgraph=True)
    elif job.compilation == "method":
        block.compile(backend="aot_eager", fullgraph=True)
    module = nn.Sequential(block)
    if job.fsdp != "none":
        fully_shard(block, mesh=mesh, reshard_after_forward=job.fsdp == "reshard")
        fully_shard(module, mesh=mesh)
    return module


def _list_stage_indices(job):
    if job.schedule in {"gpipe", "1f1b"}:
        return [_RANK]
    return [_RANK, _RANK + job.pp_size if job.schedule == "interleaved" else 2 * job.pp_size - 2]


def _skip_vote(stages, *_, **__):
    """Replace the vote on shape inference of torch 2.12 to 2.14, which no other rank answers."""
    for stage in stages:
        stage._inference_mode = _utils.InferenceMode.STATIC


def _run_step(job):
    mesh = init_device_mesh("cpu", (job.pp_size, 2), mesh_dim_names=("pp", "dp"))
    indices = _list_stage_indices(job)
    stages = [
        PipelineStage(
            _build_stage_module(job, mesh["dp"]),
            index,
            job.pp_size * len(indices),
            torch.device("cpu"),
            *[(torch.zeros(_SHAPE, requires_grad=True),) for _ in ("input", "output")],
            group=mesh.get_group("pp"),
        )
        for index in indices
    ]
    schedule = schedules.get_schedule_class(_SCHEDULES[job.schedule])(
        stages if len(stages) > 1 else stages[0], job.num_microbatches, loss_fn=functional.mse_loss
    )
    if torch.__version__ < "2.15":
        schedule._warmup_p2p = _skip_vote
    _calls.clear()
    target = torch.zeros(job.num_microbatches, *_SHAPE[1:])
    schedule.step(target=target if stages[-1].is_last else None)
    return {name: count / (job.num_microbatches * len(stages)) for name, count in _calls.items()}


@cache
def count_passes(job):
    """Return the calls of "block", "block gradient" and "weight gradient" per micro-batch."""
    torch.compiler.reset()
    dist.init_process_group("fake", rank=2 * _RANK, world_size=2 * job.pp_size, store=FakeStore())
    try:
        # Dynamo warns about its own look at `.grad`, and the tests turn warnings into errors.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            return Counter(_run_step(job))
    finally:
        dist.destroy_process_group()
