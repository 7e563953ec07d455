"""Compare predicted memory and kernel launches with Hugging Face models on fake tensors.

    python -m benchmarks.libraries.transformers_memory [MODEL_TYPE ...]

Each model type has its default dimensions and only a few blocks. The comparison covers a block's
saved activations and kernel launches, and the peak of live tensors on one of eight FSDP2 ranks,
with and without activation checkpointing.
"""

# ruff: noqa: SLF001 - PyTorch has no public names for these

from __future__ import annotations

import copy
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

from benchmarks import ROOT, build_parser
from benchmarks.libraries.linear_attention_kernels import use_linear_attention_kernels
from rehearsal.calibration.capture.blocks import find_blocks
from rehearsal.calibration.capture.fused_kernels import attention
from rehearsal.calibration.capture.recorder import build_without_data, record_trace
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan

MODEL_TYPES = (
    *("arcee", "bert", "bloom", "cohere", "cohere2", "deepseek_v2", "deepseek_v3"),
    *("distilbert", "ernie4_5", "exaone4", "falcon", "gemma", "gemma2", "gemma3"),
    *("glm", "glm4", "glm4_moe", "gpt2", "gpt_bigcode", "gpt_neo", "gpt_neox"),
    *("gpt_oss", "gptj", "granite", "granitemoe", "llama", "minimax_m2", "ministral3"),
    *("mistral", "mixtral", "olmo2", "olmo3", "olmoe", "opt", "phi", "phi3", "qwen2"),
    *("qwen2_moe", "qwen3", "qwen3_moe", "roberta", "seed_oss", "smollm3", "stablelm"),
    "starcoder2",
)
_CONFIGS_FILE = ROOT / "tests" / "models" / "transformers-counts.json"
_CONFIG_OVERRIDES: dict[str, dict[str, Any]] = {  # to the values of published checkpoints
    "bloom": {"hidden_size": 1024, "n_head": 16},
    "deepseek_v2": {"num_experts_per_tok": 6, "moe_intermediate_size": 1408},
    "gemma3": {"sliding_window": 1024},
    "glm4_moe": {"head_dim": 128},
    "roberta": {"max_position_embeddings": 514},
}
_MASKED_LM_TYPES = ("bert", "distilbert", "roberta")
_NUM_BLOCKS = 6
_WORLD_SIZE = 8
_MICRO_BATCH = 2
_MAX_SEQ_LEN = 2048

HfConfig = dict[str, Any]


class BlockErrors(NamedTuple):
    """Relative errors in a transformer block's saved activation bytes and kernel launches."""

    saved_bytes: float
    launches: float


def load_config(model_type: str, num_blocks: int = _NUM_BLOCKS) -> HfConfig:
    """Return a model type's default config, with fewer blocks."""
    recorded_models = json.loads(_CONFIGS_FILE.read_text("utf-8"))["models"]
    config = next(
        recorded_model["config"]
        for recorded_model in recorded_models
        if recorded_model["config"]["model_type"] == model_type
    )
    config = config.get("text_config", config) | _CONFIG_OVERRIDES.get(model_type, {})
    for key, value in config.items():
        if key in {"num_hidden_layers", "n_layer", "n_layers", "num_layers"}:
            config[key] = num_blocks
        elif key in {"layer_types", "no_rope_layers", "attention_layers"} and value:
            config[key] = value[:num_blocks]
    if model_type == "gpt_neo":
        config["attention_types"] = [[["global", "local"], num_blocks // 2]]
    return config


def _seq_len(config: HfConfig) -> int:
    config = config.get("text_config", config)
    max_positions = config.get("max_position_embeddings", config.get("n_positions", _MAX_SEQ_LEN))
    return min(_MAX_SEQ_LEN, 2 ** (int(max_positions).bit_length() - 1))


def build_module(config: HfConfig, **options: Any) -> Any:
    """Build the language model of a config with its head, and without any encoders."""
    settings = copy.deepcopy(config)
    settings.get("text_config", settings)["use_cache"] = False
    kind = "MaskedLM" if settings["model_type"] in _MASKED_LM_TYPES else "CausalLM"
    if "text_config" in settings:
        kind = "ImageTextToText"
    module = getattr(transformers, f"AutoModelFor{kind}").from_config(
        transformers.AutoConfig.for_model(**settings), **options
    )
    if "text_config" in settings:
        for name in dict(module.model.named_children()).keys() - {"language_model"}:
            delattr(module.model, name)
    return module


def _example_inputs(config: HfConfig) -> dict[str, torch.Tensor]:
    tokens = torch.ones(_MICRO_BATCH, _seq_len(config), dtype=torch.long)
    return {"input_ids": tokens, "labels": tokens}


@contextmanager
def _equivalent_plan(
    config: HfConfig, library: str, recompute: str = "none"
) -> Iterator[ResolvedPlan]:
    """Yield the plan that trains this Hugging Face config with `library`'s defaults."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "config.json"
        file.write_text(json.dumps(config), "utf-8")
        plan = Plan.from_mapping(
            {
                "model": {"file": str(file), "sequence_length": _seq_len(config)},
                "batch": {"micro": _MICRO_BATCH, "global": _MICRO_BATCH * _WORLD_SIZE},
                "parallelism": {"recompute": recompute},
                "training": {"library": library},
                "cluster": {"device": "h100", "gpus_per_node": _WORLD_SIZE},
            }
        )
        yield resolve_plan(plan)


def block_errors(config: HfConfig, *, is_autocast: bool = False) -> BlockErrors:
    """Return the relative errors in a block's saved activations and kernel launches."""
    module, inputs = build_without_data(
        lambda _: (build_module(config), _example_inputs(config)), _MICRO_BATCH
    )
    with use_linear_attention_kernels(module):
        trace = record_trace(module, inputs, "autocast" if is_autocast else "bf16")
    block_indices = {index for index, segment in enumerate(trace.segments) if segment.path}
    saved_bytes = sum(size for i, size in enumerate(trace.saved_bytes()) if i in block_indices)
    launches = sum(call.segment in block_indices and call.kind != "view" for call in trace.calls)
    with _equivalent_plan(config, "hf-ddp" if is_autocast else "hf-ddp-5") as plan:
        shard = plan.shard_spec
        blocks = [layer for layer in plan.built_model.layers if layer.role == "block"]
    if is_autocast:  # the prediction counts the 16-bit copies of weights as weights
        saved_bytes -= 2 * sum(block.parameters for block in blocks)
    kernels = (
        kernel
        for layer in blocks
        for op in layer.operators
        for get_kernels in (op.forward, op.backward_input, op.backward_weight)
        for kernel in get_kernels(shard)
    )
    return BlockErrors(
        sum(saved_activation_bytes(block, shard, "none") for block in blocks) / saved_bytes - 1,
        sum(kernel.launches for kernel in kernels) / launches - 1,
    )


def fsdp_error(config: HfConfig, recompute: str = "none") -> float:
    """Return the relative error of the predicted peak allocated memory under FSDP2."""
    with _equivalent_plan(config, "hf-fsdp", recompute) as plan:
        predicted = find_step_peak(partition_plan(plan)).breakdown.allocated
    return predicted / _fsdp_peak(config, is_checkpointed=recompute == "full") - 1


class StorageTracker(TorchDispatchMode):
    """Tracks the bytes of all storages that operators return."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: dict[int, int] = {}
        self.live_bytes = self.peak_bytes = 0

    def track(self, storage: Any) -> None:
        """Count a storage that is new or was resized."""
        storage_id = storage._cdata
        if storage_id not in self.sizes:
            weakref.finalize(storage, self._free, storage_id)
        self.live_bytes += storage.nbytes() - self.sizes.get(storage_id, 0)
        self.sizes[storage_id] = storage.nbytes()
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def _free(self, key: int) -> None:
        self.live_bytes -= self.sizes.pop(key)

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operator, and track its outputs."""
        if DTensor in types:  # DTensor redispatches with its local shards
            return NotImplemented
        result = op(*args, **(kwargs or {}))
        for tensor in filter(torch.is_tensor, tree_leaves(result)):
            self.track(tensor.untyped_storage())
        return result


def _fsdp_peak(config: HfConfig, *, is_checkpointed: bool) -> int:
    """Return rank 0's peak bytes, with FP32 shards, Adam state and BF16 compute."""
    with torch.device("meta"):
        module = build_module(config).train()
    if is_checkpointed:
        module.activation_checkpointing_enable()
    tracker = StorageTracker()
    with _fake_distributed(tracker) as mesh, use_linear_attention_kernels(module):
        _make_fake(module)
        _apply_fsdp(module, mesh)
        with tracker:
            shards = [parameter._local_tensor for parameter in module.parameters()]
            for shard in shards:
                tracker.track(shard.untyped_storage())
            adam_state = [torch.empty_like(shard) for shard in 2 * shards]
            loss = module(**_example_inputs(config)).loss
            loss.backward()
            del adam_state
    return tracker.peak_bytes


def _apply_fsdp(module: Any, mesh: DeviceMesh) -> None:
    """Wrap each block, the embedding and the head in FSDP, as accelerate does."""
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for block in find_blocks(module).values():
        fully_shard(block, mesh=mesh, mp_policy=policy)
    embedding = module.get_input_embeddings()
    head = module.get_output_embeddings()
    if embedding.weight is not head.weight:
        fully_shard(embedding, mesh=mesh, mp_policy=policy)
        fully_shard(head, mesh=mesh, mp_policy=policy, reshard_after_forward=False)
    fully_shard(module, mesh=mesh, mp_policy=policy)


def _make_fake(module: torch.nn.Module) -> None:
    """Replace meta tensors with fake CPU tensors; tied weights stay tied."""
    fake_by_meta: dict[Any, Any] = {}
    for child in module.modules():
        tensor_dicts: tuple[dict[str, Any], ...] = child._parameters, child._buffers
        for tensors_by_name in tensor_dicts:
            for name, meta_tensor in tensors_by_name.items():
                if meta_tensor is not None:
                    fake_tensor = torch.empty(meta_tensor.shape, dtype=meta_tensor.dtype)
                    is_parameter = tensors_by_name is child._parameters
                    replacement = torch.nn.Parameter(fake_tensor) if is_parameter else fake_tensor
                    tensors_by_name[name] = fake_by_meta.setdefault(meta_tensor, replacement)


@contextmanager
def _fake_distributed(tracker: StorageTracker) -> Iterator[DeviceMesh]:
    """Set up a fake process group and fake tensors, with CUDA's kernel choices."""
    resize = torch.UntypedStorage.resize_

    def tracked_resize(storage: Any, size: int) -> None:
        resize(storage, size)
        tracker.track(storage)

    propagate = _without_dispatch_modes(ShardingPropagator._propagate_tensor_meta_non_cached)
    concatenate = staticmethod(_without_dispatch_modes(DeviceMesh._concatenate))
    masking = transformers.masking_utils
    with ExitStack() as stack:
        torch.distributed.init_process_group(
            "fake", rank=0, world_size=_WORLD_SIZE, store=FakeStore()
        )
        stack.callback(torch.distributed.destroy_process_group)
        mesh = init_device_mesh("cpu", (_WORLD_SIZE,))
        for manager in (
            FakeTensorMode(allow_non_fake_inputs=True),
            patch.object(functional, "scaled_dot_product_attention", attention),
            patch.object(functional, "dropout", _dropout),
            patch.object(torch.UntypedStorage, "resize_", tracked_resize),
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
    """Run CUDA's dropout kernel, which saves a boolean mask."""
    return torch.native_dropout(x, p, training)[0] if training and p else x


def _without_dispatch_modes(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        with _disable_current_modes():
            return function(*args, **kwargs)

    return call


def main() -> None:
    """Print the memory and kernel-launch prediction errors of each model type."""
    parser = build_parser(__doc__)
    parser.add_argument("types", nargs="*", default=MODEL_TYPES, metavar="MODEL_TYPE")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    transformers.logging.set_verbosity_error()
    header = ("saved", "launches", "FSDP peak", "checkpointed")
    print(f"{'model type':12}", *(f"{name:>12}" for name in header))
    for model_type in options.types:
        config = load_config(model_type)
        peaks = (fsdp_error(config, recompute) for recompute in ("none", "full"))
        errors = (*block_errors(config), *peaks)
        print(f"{model_type:12}", *(f"{error:+12.1%}" for error in errors), flush=True)


if __name__ == "__main__":
    main()
