"""Score `simulate validate --library` on every causal LM for which Transformers has a TP plan.

    python -m tests.calibration.backend.library_validation.library_architectures STEPS_DIR

scores all of them, with and without TP. Append `olmo2 glm4 --tensor 4 --recompute full` to select.

STEPS_DIR keeps the recorded step of each exported script. A run therefore resumes, and scoring a
changed prediction takes seconds. Empty it after a change to the libraries or to the recording.
"""

import argparse
import hashlib
import json
import pickle
from collections import defaultdict
from functools import partial
from pathlib import Path
from unittest.mock import patch

from transformers import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from rehearsal import Plan, PlanError
from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.library_validation import transformers_job
from rehearsal.calibration.backend.library_validation.validation import validate_in_library
from rehearsal.simulator.interop.exporting.transformers_config import build_transformers_config
from tests.calibration.backend.library_validation.library_plans import MAX_MEMORY_ERROR

NUM_LAYERS, NUM_GPUS = 3, 16
DEPTH_KEYS = ("num_hidden_layers", "n_layer", "num_layers")
INDEX_KEYS = ("moe_layers", "full_attn_idxs")
SMALL_SIZES = {
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), 4096),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 16),
    "moe_num_experts": 16,
    **dict.fromkeys(("n_group", "topk_group", "first_k_dense_replace"), 1),
}
"""With these, neither logits nor model states hide the layers' activations."""
_LAST_HAS_WIDE_HEADS = {"per_layer_config": {"2": {"head_dim": 512}}}
COMPLETIONS = {
    "bamba": {"attn_layer_indices": [1]},
    "cohere_compass_text": {
        "rope_parameters": {"full_attention": {"rope_type": "default", "rope_theta": 10000.0}}
    },
    "deepseek_v2": {"num_experts_per_tok": 6, "moe_intermediate_size": 1408},
    "dots1": {"n_routed_experts": 16, "n_shared_experts": 2, "num_experts_per_tok": 6},
    "ernie4_5_moe": {"moe_layer_end_index": 2},
    "gemma4_text": _LAST_HAS_WIDE_HEADS,
    "gemma4_unified_text": _LAST_HAS_WIDE_HEADS,
    "glm4_moe": {"head_dim": 128},
    "granitemoehybrid": {"layer_types": ["linear_attention", "full_attention", "linear_attention"]},
    "hunyuan_v1_dense": {"head_dim": 128},
    "hunyuan_v1_moe": {"head_dim": 128},
    "jamba": {"attn_layer_offset": 2},
    "lfm2": {"layer_types": ["conv", "full_attention", "conv"], "full_attn_idxs": [1]},
    "lfm2_moe": {"layer_types": ["conv", "full_attention", "conv"], "num_dense_layers": 1},
    "llama4_text": {"moe_layers": [1, 2]},
    "ministral": {"head_dim": 128},
    "nemotron": {"num_key_value_heads": 8},
    "qwen4_exp_text": {
        "indexer_n_heads": 4,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 256,
        "indexer_budget": 2048,
        "indexer_compress_ratio": 4,
    },
}
"""For classes whose defaults are incomplete, lack a kind of layer, or refer to later layers."""


def list_architectures():
    """Return the model types of all text-only causal LMs with a TP plan."""
    classes = {name: CONFIG_MAPPING[name] for name in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES}
    return [
        name
        for name, config_class in classes.items()
        if config_class.base_model_tp_plan and "text_config" not in config_class.sub_configs
    ]


def build_config(model_type):
    """Return a class's default config, cut to three layers, or to one of each kind if more."""
    config = json.loads(CONFIG_MAPPING[model_type]().to_json_string(use_diff=False))
    if depth_key := next((key for key in DEPTH_KEYS if key in config), None):
        lists = {
            key: value
            for key, value in config.items()
            if isinstance(value, list) and len(value) == config[depth_key] and key not in INDEX_KEYS
        }
        kinds = list(zip(*lists.values(), strict=True))
        kept = {kinds.index(kind) for kind in kinds}
        others = [index for index in range(NUM_LAYERS) if index not in kept]
        kept = sorted([*kept, *others[: max(0, NUM_LAYERS - len(kept))]])
        config |= {key: [value[index] for index in kept] for key, value in lists.items()}
        config[depth_key] = len(kept)
    config |= {key: size for key, size in SMALL_SIZES.items() if config.get(key) is not None}
    config |= dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0)
    return config | COMPLETIONS.get(model_type, {})


def build_plan(config_file, tensor, length=1024, micro=16, recompute="none"):
    return Plan.from_mapping(
        {
            "model": {"file": str(config_file), "sequence_length": length},
            "batch": {"micro": micro, "global": micro * NUM_GPUS // tensor},
            "parallelism": {"tensor": tensor, "shard": NUM_GPUS // tensor, "recompute": recompute},
            "training": {"library": "hf-fsdp"},
            "cluster": {"device": "h100", "nodes": NUM_GPUS // 8, "gpus_per_node": 8},
        }
    )


def load_or_run(directory, model_type, run_job, plan, script):
    """Return the recorded step of a script, which must build the class of `model_type`."""
    built_type = build_transformers_config(plan.model, plan.built_model)["model_type"]
    if built_type != model_type:
        raise ExecutionError(f"the export builds {built_type} instead")
    code = script[script.index("\nimport ") :]  # the comments above it quote the prediction
    path = directory / f"{model_type}-{hashlib.sha256(code.encode()).hexdigest()[:16]}.pickle"
    if not path.exists():
        path.write_bytes(pickle.dumps(run_job(plan, script)))
    return pickle.loads(path.read_bytes())


def score(directory, model_type, **sizes):
    """Return the outcomes that one case counts for, and a line about it."""
    config_file = directory / f"{model_type}.json"
    config_file.write_text(json.dumps(build_config(model_type)))
    run_job = partial(load_or_run, directory, model_type, transformers_job.run_job)
    try:
        with patch.object(transformers_job, "run_job", run_job):
            run = validate_in_library(build_plan(config_file, **sizes))
    except (PlanError, ExecutionError) as error:
        outcome = "refused" if isinstance(error, PlanError) else "failed"
        return [outcome], f"{outcome}: {' '.join(str(error).split()).partition(';')[0]}"
    is_equal, error = run.is_comm_as_predicted, run.peak_memory.error
    is_close = abs(error) <= MAX_MEMORY_ERROR
    checks = {"ran": True, "equal": is_equal, "peak": is_close, "both": is_equal and is_close}
    line = f"{'equal' if is_equal else 'UNEQUAL'}, peak {error:+.1%}"
    for predicted, measured in (pair for pair in run.collectives if not pair.is_equal):
        line += (
            f"; {measured.op} {measured.axis}: {predicted.bytes / 1e6:.0f} MB in {predicted.count},"
            f" really {measured.bytes / 1e6:.0f} in {measured.count}"
        )
    return [name for name, holds in checks.items() if holds], line


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("model_types", nargs="*")
    parser.add_argument("--tensor", type=int, nargs="+", default=[1, 2])
    for option, kind in (("--length", int), ("--micro", int), ("--recompute", str)):
        parser.add_argument(option, type=kind, default=argparse.SUPPRESS)
    sizes = vars(parser.parse_args())
    directory, model_types = sizes.pop("directory").resolve(), sizes.pop("model_types")
    directory.mkdir(exist_ok=True)
    model_types = model_types or list_architectures()
    for tensor in sizes.pop("tensor"):
        counts = defaultdict(int)
        for model_type in model_types:
            outcomes, line = score(directory, model_type, tensor=tensor, **sizes)
            print(f"{model_type}, TP {tensor}: {line}", flush=True)  # noqa: T201
            for outcome in outcomes:
                counts[outcome] += 1
        print(f"TP {tensor}, of {len(model_types)}: {dict(counts)}", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
