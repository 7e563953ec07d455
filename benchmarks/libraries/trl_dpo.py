"""Compare the predicted FLOP and peak tensors of DPO with TRL's `DPOTrainer` on the CPU.

    python -m benchmarks.libraries.trl_dpo

The trainer runs two steps on a small Llama, and the second is recorded. TRL since 1.15 has a tiled
head, which the plan gets as `model.fused_loss`. Its Triton kernels and fp32-accumulating GEMMs need
no temporaries on a GPU, so those of their CPU fallbacks are not counted.
"""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import transformers
from torch.utils._python_dispatch import _disable_current_modes

from benchmarks import build_parser
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop

_PAIRS = 2
_LENGTH = 128
_PROMPT_LENGTH = 16
_RANK = 8
_HIDDEN = 128
_VOCABULARY = 32768
_CONFIG = {
    "num_hidden_layers": 4,
    "hidden_size": _HIDDEN,
    "intermediate_size": 512,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": _VOCABULARY,
    "tie_word_embeddings": False,
}


class Case(NamedTuple):
    """The settings of one DPO job."""

    has_lora: bool = False
    is_checkpointed: bool = False
    is_precomputed: bool = False
    is_autocast: bool = False


class Comparison(NamedTuple):
    """The predicted and the recorded FLOP and peak bytes of one step."""

    predicted_flop: float
    flop: float
    predicted_bytes: float
    peak_bytes: float


def compare(case: Case) -> Comparison:
    """Train one case with TRL, and predict it."""
    is_tiled = hasattr(import_module("trl.trainer.utils"), "add_fused_lm_head")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**_CONFIG)).save_pretrained(folder)
        recorder = _record_step(case, folder, is_tiled=is_tiled)
        result = simulate(_build_plan(case, folder, is_tiled=is_tiled))
        flop = hardware_flop(result.job)
    if is_tiled:  # the last token has no label, so the output layer skips it
        num_gemms = 3  # forward twice, and the input gradient
        if not case.has_lora:
            num_gemms += 1  # the weight gradient
        if not case.is_precomputed:
            num_gemms += 1  # the reference
        flop -= num_gemms * 2 * _PAIRS * 2 * _HIDDEN * _VOCABULARY
    return Comparison(flop, recorder.flop, result.memory.allocated, recorder.peak_bytes)


def _build_plan(case: Case, folder: Path, *, is_tiled: bool) -> Plan:
    model = {"file": str(folder), "sequence_length": _LENGTH, "attention": "materialized"}
    return Plan.from_mapping(
        {
            "model": model
            | {"fused_loss": is_tiled}
            | ({"lora_rank": _RANK} if case.has_lora else {}),
            "batch": {"global": _PAIRS, "micro": _PAIRS},
            "parallelism": {"recompute": "full" if case.is_checkpointed else "none"},
            "training": {
                "library": "hf-ddp-5" if case.has_lora else "hf-ddp",
                "precision": "bf16" if case.is_autocast else "fp32",
                "objective": "dpo",
                "reference_model": "precomputed" if case.is_precomputed else True,
            },
            "cluster": {"device": "a100"},
        }
    )


def _record_step(case: Case, folder: Path, *, is_tiled: bool) -> Recorder:
    trainer = _build_trainer(case, folder)
    recorder = Recorder({})
    with ExitStack() as stack:

        class SecondStep(transformers.TrainerCallback):
            def on_step_begin(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:  # type: ignore[override]
                if state.global_step == 1:
                    models = filter(None, (trainer.model, trainer.ref_model))
                    recorder.track_tensors([list(model.parameters()) for model in models])
                    recorder.track_tensors(list(trainer.optimizer.state.values()))
                    if is_tiled:
                        stack.enter_context(_gpu_like_tiles(recorder))
                    stack.enter_context(recorder)

            def on_step_end(self, *_: Any, **__: Any) -> None:  # type: ignore[override]
                stack.close()

        trainer.add_callback(SecondStep())
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()
    return recorder


def _build_trainer(case: Case, folder: Path) -> Any:
    trl, datasets, peft = map(import_module, ("trl", "datasets", "peft"))
    tokenizers = import_module("tokenizers")
    words = {"end": 0, "a": 1, "b": 2}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="end"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    row = {"prompt": "a " * _PROMPT_LENGTH, "chosen": "a b " * _LENGTH, "rejected": "b " * _LENGTH}
    dtype = "bfloat16" if case.is_autocast and case.has_lora else "float32"
    config = trl.DPOConfig(
        output_dir=str(folder / "output"),
        model_init_kwargs={"dtype": dtype, "attn_implementation": "eager", "device_map": None},
        max_length=_LENGTH,
        per_device_train_batch_size=_PAIRS,
        max_steps=2,
        bf16=case.is_autocast,
        gradient_checkpointing=case.is_checkpointed,
        precompute_ref_log_probs=case.is_precomputed,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    return trl.DPOTrainer(
        model=str(folder),
        args=config,
        train_dataset=datasets.Dataset.from_list([row] * _PAIRS),
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer, eos_token="end", pad_token="end"
        ),
        peft_config=peft.LoraConfig(r=_RANK, target_modules="all-linear")
        if case.has_lora
        else None,
    )


@contextmanager
def _gpu_like_tiles(recorder: Recorder) -> Iterator[None]:
    """Hide the temporaries of TRL's CPU fallbacks, and count the FLOP of its in-place GEMMs."""
    kernels = import_module("trl.kernels.chunked_logprob")

    def hide(function: Callable[..., None]) -> Callable[..., None]:
        def call(*args: Any, **kwargs: Any) -> None:
            if function.__name__ == "_addmm_fp32":
                total, left, _ = args
                recorder.flop += 2 * total.numel() * left.shape[1]
            with _disable_current_modes():
                function(*args, **kwargs)

        return call

    with ExitStack() as stack:
        for name in ("_forward_tile", "_backward_tile", "_addmm_fp32"):
            stack.enter_context(patch.object(kernels, name, hide(getattr(kernels, name))))
        yield


def main() -> None:
    """Print the errors of all cases."""
    build_parser(__doc__).parse_args()
    torch.manual_seed(0)
    cases = [
        Case(lora, ckpt, False, cast)
        for cast, lora, ckpt in itertools.product((False, True), repeat=3)
    ]
    for case in (*cases, Case(is_precomputed=True)):
        result = compare(case)
        settings = ", ".join(name for name, is_set in case._asdict().items() if is_set) or "plain"
        print(
            f"{settings:42} FLOP {result.predicted_flop / result.flop - 1:+.4%}"
            f"   peak {result.peak_bytes / 2**20:6.1f} MiB"
            f" {result.predicted_bytes / result.peak_bytes - 1:+.1%}",
            flush=True,
        )


if __name__ == "__main__":
    main()
