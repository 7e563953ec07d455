"""Measure the CPU time and memory of tracing full-size models and searching their plans.

Each capture runs in a new process, so import time is included.

    python -m benchmarks.speed.captures [NAME ...]
"""

from __future__ import annotations

import copy
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks import build_parser
from rehearsal import Plan, search, simulate

LLAMA_CONFIG = {
    "model_type": "llama",
    "intermediate_size": 14336,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
}
WHISPER_SIZES = {"layers": 32, "attention_heads": 20, "ffn_dim": 5120}
CONFIGS: dict[str, dict[str, Any]] = {
    "llama-3-8b": LLAMA_CONFIG,
    "qwen3-30b-a3b": {"model_type": "qwen3_moe", "num_hidden_layers": 48, "head_dim": 128},
    "whisper-large": {
        "model_type": "whisper",
        "d_model": 1280,
        **{f"{side}_{k}": n for side in ("encoder", "decoder") for k, n in WHISPER_SIZES.items()},
    },
    "clip-b32": {"model_type": "clip"},
    "vit-b16": {"model_type": "vit"},
    "llava-7b": {"model_type": "llava", "text_config": {"vocab_size": 32064}},
    "sd-unet": {
        "_class_name": "UNet2DConditionModel",
        "sample_size": 64,
        "cross_attention_dim": 768,
    },
    "dit-xl2": {"_class_name": "DiTTransformer2DModel", "out_channels": 8},
}
DPO_CASE = "dpo-llama-3-8b"


def dpo(batch_size: int, sequence_length: int = 2048) -> tuple[Any, Any]:
    """Build a DPO policy with its frozen reference, and a batch of answer pairs."""
    import torch  # noqa: PLC0415 - only the capturing process needs these
    import transformers  # noqa: PLC0415

    def log_likelihoods(model: Any, ids: Any) -> Any:
        logits = model(ids, use_cache=False).logits[:, :-1]
        return logits.log_softmax(-1).gather(2, ids[:, 1:, None]).sum((1, 2))

    class DpoLoss(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            config = transformers.AutoConfig.for_model(**LLAMA_CONFIG)
            self.policy = transformers.LlamaForCausalLM(config)
            self.reference = copy.deepcopy(self.policy).requires_grad_(False)

        def forward(self, ids: Any) -> Any:
            with torch.no_grad():
                reference = log_likelihoods(self.reference, ids)
            chosen, rejected = (log_likelihoods(self.policy, ids) - reference).chunk(2)
            return -torch.nn.functional.logsigmoid(chosen - rejected).mean()

    return DpoLoss(), (torch.randint(100, (2 * batch_size, sequence_length)),)


def measure_capture(name: str, folder: Path) -> str:
    """Trace one model, search for its best parallelism and return the timings as a line."""
    model_reference = f"{__file__}:dpo"
    capture_path = folder / f"{name}.capture.json"
    if name != DPO_CASE:
        model_reference = str(folder / f"{name}.json")
        Path(model_reference).write_text(json.dumps(CONFIGS[name]))
    argv = [
        sys.executable,
        "-m",
        "rehearsal",
        "capture",
        model_reference,
        "--out",
        str(capture_path),
    ]
    _, status, usage = os.wait4(os.posix_spawn(argv[0], argv, os.environ), 0)
    if status:
        return f"{name}: failed"
    plan = Plan.from_mapping(
        {
            "model": {"file": str(capture_path)},
            "batch": {"global": 256},
            "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8},
        }
    )
    result = simulate(plan)
    start = time.process_time()
    best = simulate(search(plan).best)
    return (
        f"{name}: capture {usage.ru_utime + usage.ru_stime:.1f} CPU s,"
        f" {usage.ru_maxrss / 2**20:.2f} GiB, {capture_path.stat().st_size / 1e6:.1f} MB file;"
        f" step {result.step_time_s:.3f} s, {best.step_time_s:.3f} s after a search of"
        f" {time.process_time() - start:.1f} CPU s"
    )


def main() -> None:
    """Print a line for each model that the command line names, or for all."""
    names = [*CONFIGS, DPO_CASE]
    parser = build_parser(__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.names) - set(names):
        parser.error(f"unknown models: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory() as folder:
        for name in options.names or names:
            print(measure_capture(name, Path(folder)), flush=True)


if __name__ == "__main__":
    main()
