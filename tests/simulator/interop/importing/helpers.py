"""Helpers that write a training job's scripts and configs and import them as a plan."""

from rehearsal import import_plan

GPT_ARGS = (
    "pretrain_gpt.py --num-layers 24 --hidden-size 2048 --num-attention-heads 16"
    " --vocab-size 50304 --seq-length 2048 --micro-batch-size 2"
    " --global-batch-size 256 --bf16"
)
MEGATRON_COMMAND = f"torchrun --nproc_per_node 8 {GPT_ARGS}"


def import_files(folder, files, *overrides):
    """Write `files` (text by name) and import the ones outside subfolders as a plan."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    main_file, *other_files = (folder / name for name in files if "/" not in name)
    return import_plan(main_file, overrides, others=other_files)


def plan_value(plan, key):
    section_name, name = key.split(".")
    return getattr(getattr(plan, section_name), "global_" if name == "global" else name)


def plan_values(plan, keys):
    return {key: plan_value(plan, key) for key in keys}


def has_warning(result, text):
    return any(text in warning for warning in result.warnings)
