"""The hand-written models against the modules of transformers, run without data.

    python benchmarks/transformers_memory.py [MODEL_TYPE ...]

Each type has its default dimensions, cut to a few blocks. Compared are the bytes that
a block saves for the backward pass, its kernel launches, and the peak of live tensors
on one of eight ranks under FSDP2, with and without activation checkpointing.
"""

# ruff: noqa: SLF001 - PyTorch has no public names for these

from __future__ import annotations

import argparse
import json
import tempfile
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import transformers
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._sharding_prop import ShardingPropagator
from torch.nn import functional
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

from rehearsal.calibration.capture.blocks import find_blocks
from rehearsal.calibration.capture.fused import attention
from rehearsal.calibration.capture.recorder import build_without_data, record
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.lowering.stage_work import make_share
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import staged

MODEL_TYPES = (
    *("arcee", "bert", "bloom", "cohere", "cohere2", "deepseek_v2", "deepseek_v3"),
    *("distilbert", "ernie4_5", "exaone4", "falcon", "gemma", "gemma2", "gemma3"),
    *("glm", "glm4", "glm4_moe", "gpt2", "gpt_bigcode", "gpt_neo", "gpt_neox"),
    *("gpt_oss", "gptj", "granite", "granitemoe", "llama", "minimax_m2", "ministral3"),
    *("mistral", "mixtral", "olmo2", "olmo3", "olmoe", "opt", "phi", "phi3", "qwen2"),
    *("qwen2_moe", "qwen3", "qwen3_moe", "roberta", "seed_oss", "smollm3", "stablelm"),
    "starcoder2",
)
_CONFIGS = Path(__file__).parents[1] / "tests" / "models" / "transformers-counts.json"
_CHANGES: dict[str, dict[str, Any]] = {  # to the values of published checkpoints
    "bloom": {"hidden_size": 1024, "n_head": 16},
    "deepseek_v2": {"num_experts_per_tok": 6, "moe_intermediate_size": 1408},
    "gemma3": {"sliding_window": 1024},
    "glm4_moe": {"head_dim": 128},
    "roberta": {"max_position_embeddings": 514},
}
_MASKED = ("bert", "distilbert", "roberta")
_BLOCKS = 6
_RANKS = 8
_MICRO_BATCH = 2
_TOKENS = 2048

Config = dict[str, Any]


class Errors(NamedTuple):
    """Hand-written / recorded - 1."""

    saved: float
    launches: float


def config_of(model_type: str, blocks: int = _BLOCKS) -> Config:
    """The default config of a type, with fewer blocks."""
    rows = json.loads(_CONFIGS.read_text("utf-8"))["models"]
    config = next(r["config"] for r in rows if r["config"]["model_type"] == model_type)
    config = config.get("text_config", config) | _CHANGES.get(model_type, {})
    for key, value in config.items():
        if key in {"num_hidden_layers", "n_layer", "n_layers", "num_layers"}:
            config[key] = blocks
        elif key in {"layer_types", "no_rope_layers", "attention_layers"} and value:
            config[key] = value[:blocks]
    if model_type == "gpt_neo":
        config["attention_types"] = [[["global", "local"], blocks // 2]]
    return config


def _tokens(config: Config) -> int:
    longest = config.get("max_position_embeddings", config.get("n_positions", _TOKENS))
    return min(_TOKENS, 2 ** (int(longest).bit_length() - 1))


def _module(config: Config) -> Any:
    settings = dict(config, use_cache=False)
    model_type = settings.pop("model_type")
    kind = "MaskedLM" if model_type in _MASKED else "CausalLM"
    return getattr(transformers, f"AutoModelFor{kind}").from_config(
        transformers.AutoConfig.for_model(model_type, **settings)
    )


def _inputs(config: Config) -> dict[str, torch.Tensor]:
    tokens = torch.ones(_MICRO_BATCH, _tokens(config), dtype=torch.long)
    return {"input_ids": tokens, "labels": tokens}


@contextmanager
def _plan(config: Config, library: str, recompute: str = "none") -> Iterator[Plan]:
    """The same job, with every default that the library implies."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "config.json"
        file.write_text(json.dumps(config), "utf-8")
        yield Plan.from_mapping(
            {
                "model": {"file": str(file), "sequence_length": _tokens(config)},
                "batch": {"micro": _MICRO_BATCH, "global": _MICRO_BATCH * _RANKS},
                "parallelism": {"recompute": recompute},
                "training": {"library": library},
                "cluster": {"device": "h100", "devices_per_node": _RANKS},
            }
        )


def block_errors(config: Config, *, is_autocast: bool = False) -> Errors:
    """Errors of the blocks' saved bytes and launches, in bf16 or under autocast."""
    module, inputs = build_without_data(lambda _: (_module(config), _inputs(config)), _MICRO_BATCH)
    trace = record(module, inputs, "autocast" if is_autocast else "bf16")
    inside = {index for index, each in enumerate(trace.segments) if each.path}
    saved = sum(size for i, size in enumerate(trace.saved_bytes()) if i in inside)
    launches = sum(c.segment in inside and c.kind != "view" for c in trace.calls)
    with _plan(config, "hf-ddp" if is_autocast else "hf-ddp-5") as plan:
        share = make_share(plan)
        blocks = [each for each in plan.build_model().layers if each.role == "block"]
    if is_autocast:  # the prediction counts the 16-bit copies of weights as weights
        saved -= 2 * sum(each.parameters for each in blocks)
    kernels = (
        work
        for layer in blocks
        for op in layer.operators
        for works in (op.forward, op.backward_input, op.backward_weight)
        for work in works(share)
    )
    return Errors(
        sum(saved_activation_bytes(each, share, "none") for each in blocks) / saved - 1,
        sum(work.launches for work in kernels) / launches - 1,
    )


def fsdp_error(config: Config, recompute: str = "none") -> float:
    """Error of the peak of live tensors under FSDP2."""
    with _plan(config, "hf-fsdp", recompute) as plan:
        predicted = step_peak(staged(plan)).parts.allocated
    return predicted / _fsdp_peak(config, is_checkpointed=recompute == "full") - 1


class _LiveBytes(TorchDispatchMode):
    """Follows the bytes of all storages that operators return."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: dict[int, int] = {}
        self.now = self.peak = 0

    def see(self, storage: Any) -> None:
        """Count a storage that is new or was resized."""
        key = storage._cdata
        if key not in self.sizes:
            weakref.finalize(storage, self._free, key)
        self.now += storage.nbytes() - self.sizes.get(key, 0)
        self.sizes[key] = storage.nbytes()
        self.peak = max(self.peak, self.now)

    def _free(self, key: int) -> None:
        self.now -= self.sizes.pop(key)

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if DTensor in types:  # it comes back with the local shards
            return NotImplemented
        result = op(*args, **(kwargs or {}))
        for tensor in filter(torch.is_tensor, tree_leaves(result)):
            self.see(tensor.untyped_storage())
        return result


def _fsdp_peak(config: Config, *, is_checkpointed: bool) -> int:
    """Peak bytes of rank 0: fp32 shards with Adam's state, and bf16 passes."""
    with torch.device("meta"):
        module = _module(config).train()
    if is_checkpointed:
        module.activation_checkpointing_enable()
    live = _LiveBytes()
    with _fake_ranks(live) as mesh:
        _make_fake(module)
        _shard(module, mesh)
        with live:
            shards = [each._local_tensor for each in module.parameters()]
            for shard in shards:
                live.see(shard.untyped_storage())
            adam_state = [torch.empty_like(shard) for shard in 2 * shards]
            loss = module(**_inputs(config)).loss
            loss.backward()
            del adam_state
    return live.peak


def _shard(module: Any, mesh: DeviceMesh) -> None:
    """One FSDP unit per block, embedding and head, as accelerate wraps them."""
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for block in find_blocks(module).values():
        fully_shard(block, mesh=mesh, mp_policy=policy)
    embedding, head = module.get_input_embeddings(), module.get_output_embeddings()
    if embedding.weight is not head.weight:
        fully_shard(embedding, mesh=mesh, mp_policy=policy)
        fully_shard(head, mesh=mesh, mp_policy=policy, reshard_after_forward=False)
    fully_shard(module, mesh=mesh, mp_policy=policy)


def _make_fake(module: torch.nn.Module) -> None:
    """Replace meta tensors with fake CPU tensors; tied weights stay tied."""
    twins: dict[Any, Any] = {}
    for child in module.modules():
        tables: tuple[dict[str, Any], ...] = child._parameters, child._buffers
        for table in tables:
            for name, old in table.items():
                if old is not None:
                    new = torch.empty(old.shape, dtype=old.dtype)
                    is_parameter = table is child._parameters
                    twin = torch.nn.Parameter(new) if is_parameter else new
                    table[name] = twins.setdefault(old, twin)


@contextmanager
def _fake_ranks(live: _LiveBytes) -> Iterator[DeviceMesh]:
    """A fake process group and fake tensors, with CUDA's choice of kernels."""
    resize = torch.UntypedStorage.resize_

    def resized(storage: Any, size: int) -> None:
        resize(storage, size)
        live.see(storage)

    propagate = _untraced(ShardingPropagator._propagate_tensor_meta_non_cached)
    concatenate = staticmethod(_untraced(DeviceMesh._concatenate))
    masking = transformers.masking_utils
    with ExitStack() as stack:
        torch.distributed.init_process_group("fake", rank=0, world_size=_RANKS, store=FakeStore())
        stack.callback(torch.distributed.destroy_process_group)
        mesh = init_device_mesh("cpu", (_RANKS,))
        for manager in (
            FakeTensorMode(allow_non_fake_inputs=True),
            patch.object(functional, "scaled_dot_product_attention", attention),
            patch.object(functional, "dropout", _dropout),
            patch.object(torch.UntypedStorage, "resize_", resized),
            # DTensor infers shapes on global tensors, which take no memory.
            patch.object(ShardingPropagator, "_propagate_tensor_meta_non_cached", propagate),
            patch.object(DeviceMesh, "_concatenate", concatenate),
            # transformers would notice the fake tensors and always build a mask.
            patch.object(masking, "is_tracing", lambda *_: False),
            patch.object(masking, "find_packed_sequence_indices", lambda _: None),
        ):
            stack.enter_context(manager)
        yield mesh


def _dropout(x: torch.Tensor, p: float = 0.5, training: bool = True, *_: Any) -> Any:
    """CUDA's kernel, which saves a boolean mask."""
    return torch.native_dropout(x, p, training)[0] if training and p else x


def _untraced(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        with _disable_current_modes():
            return function(*args, **kwargs)

    return call


def main() -> None:
    """Print a row of errors for each model type."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("types", nargs="*", default=MODEL_TYPES, metavar="MODEL_TYPE")
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    transformers.logging.set_verbosity_error()
    heading = ("saved", "launches", "FSDP peak", "checkpointed")
    print(f"{'model type':12}", *(f"{name:>12}" for name in heading))
    for model_type in parser.parse_args().types:
        config = config_of(model_type)
        peaks = (fsdp_error(config, recompute) for recompute in ("none", "full"))
        errors = (*block_errors(config), *peaks)
        print(f"{model_type:12}", *(f"{each:+12.1%}" for each in errors), flush=True)


if __name__ == "__main__":
    main()
