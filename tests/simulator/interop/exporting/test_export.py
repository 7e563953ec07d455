"""`simulate export` writes the files that a library needs to launch a plan."""

import json
import shutil

import pytest

from rehearsal import Plan, PlanError, export_plan, import_plan, simulate
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import fits_in_memory
from tests.simulator.interop.exporting.helpers import (
    layers_per_stage,
    make_plan,
    random_supported_plans,
    run_script,
    trainer_arguments,
)

needs_bash = pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
INTERLEAVED = {"pipeline": 4, "schedule": "interleaved", "virtual_stages": 2}
LAYOUT_ATTRIBUTES = (
    *("tensor", "pipeline", "context", "data", "expert", "has_unsharded_experts", "zero"),
    *("shard", "sequence", "async_tensor", "order", "schedule", "virtual_stages"),
    *("overlaps_passes", "recompute", "distribute_saved_activations", "overlap_gather", "layers"),
    "expert_neighbours",
)


def summarize_parallel_layout(plan):
    parallelism, training = plan.parallelism, plan.training
    return {name: getattr(parallelism, name) for name in LAYOUT_ATTRIBUTES} | {
        "context_method": parallelism.context > 1 and parallelism.context_method,
        "stages": layers_per_stage(plan),
        "batch": (plan.batch.global_, plan.batch.micro),
        "cluster": (plan.cluster.nodes, plan.cluster.gpus_per_node),
        "precision": (training.precision, training.gradient_precision),
        "overlap": plan.synchronization.overlap,
    }


def import_text(text, path, *overrides):
    path.write_text(text)
    return import_plan(path, overrides).plan


def value_after(words, name):
    return words[words.index(name) + 1]


@pytest.mark.parametrize("library", ["megatron-lm", "nemo", "megatron-bridge-performance"])
def test_megatron_export_then_import_keeps_parallel_layout_and_parameter_count(library, tmp_path):
    for index, plan in enumerate(random_supported_plans(library, 18)):
        script = export_plan(plan, slurm=index % 2 == 1)

        reimported = import_text(script, tmp_path / "launch.sh")

        assert summarize_parallel_layout(reimported) == summarize_parallel_layout(plan), script
        assert reimported.build_cluster().device == plan.build_cluster().device
        # Import has no key for QK norms or position tables, which are tiny.
        expected = pytest.approx(plan.build_model().parameters, rel=1e-5)
        assert reimported.build_model().parameters == expected


def test_deepspeed_export_then_import_keeps_the_parallel_layout(tmp_path):
    for plan in random_supported_plans("deepspeed", 30):
        text, model_override = export_plan(plan), f"model.name={plan.model.name}"

        reimported = import_text(text, tmp_path / "ds.json", model_override)

        if reimported.parallelism.recompute != plan.parallelism.recompute:
            # The file does not decide this, so import adds it to avoid an OOM.
            assert not fits_in_memory(freeze_plan(plan))
            reimported = reimported.replace(recompute="none")
        assert summarize_parallel_layout(reimported) == summarize_parallel_layout(plan), text


@pytest.mark.parametrize(
    "parallelism",
    [
        {"pipeline": 4, "stages": [0, 11, 11, 10]},
        {**INTERLEAVED, "overlap_sends": False},
        {"layers": [{"match": "block", "stage_blocks": ":3", "recompute": "full"}]},
        {"expert": 16, "expert_neighbours": 8},
    ],
)
def test_megatron_export_then_import_keeps_uncommon_parallel_layouts(parallelism, tmp_path):
    model = "qwen3-30b-a3b" if "expert" in parallelism else "llama3-8b"
    plan = make_plan("nemo", model, parallelism=parallelism)

    reimported = import_text(export_plan(plan), tmp_path / "launch.sh")

    assert summarize_parallel_layout(reimported) == summarize_parallel_layout(plan)
    assert reimported.parallelism.overlaps_sends == plan.parallelism.overlaps_sends


def test_export_uses_the_automatically_chosen_micro_batch_size():
    plan = make_plan(None).replace({"batch.micro": None, "model.sequence_length": 1024})
    predicted = simulate(plan).plan

    trainer_args = trainer_arguments(export_plan(plan, "accelerate"))

    assert predicted.batch.micro > 1
    assert value_after(trainer_args, "--per_device_train_batch_size") == str(predicted.batch.micro)


def test_fsdp_plan_exports_to_deepspeed_as_zero_stage_3():
    config = json.loads(export_plan(make_plan("fsdp"), "deepspeed"))

    assert config["zero_optimization"]["stage"] == 3


def test_plan_without_a_library_exports_overlap_grad_reduce():
    # Megatron-LM's own default does not overlap the gradient reduction.
    assert "--overlap-grad-reduce" in export_plan(make_plan(None), "megatron-lm")
    assert "--overlap-grad-reduce" not in export_plan(make_plan("megatron-lm"))


@needs_bash
def test_torchtitan_export_lists_the_layers_of_each_stage(tmp_path):
    parallelism = {"pipeline": 2, "stages": [17, 15], "context": 2, "shard": 8}

    words = run_script(export_plan(make_plan("torchtitan", parallelism=parallelism)), tmp_path)

    start = words.index("--parallelism.module_fqns_per_model_part")
    first_stage, last_stage = (word.split(",") for word in words[start + 1 : start + 3])
    assert first_stage == ["tok_embeddings", *(f"layers.{i}" for i in range(17))]
    assert last_stage == [*(f"layers.{i}" for i in range(17, 32)), "norm", "output"]
    assert value_after(words, "--model.flavor") == "8B"
    assert value_after(words, "--parallelism.data_parallel_shard_degree") == "4"
    assert value_after(words, "--parallelism.data_parallel_replicate_degree") == "2"
    assert value_after(words, "--training.local_batch_size") == "32"


@needs_bash
@pytest.mark.parametrize("library", ["megatron-lm", "torchtitan"])
@pytest.mark.parametrize("slurm", [False, True])
def test_exported_script_does_not_execute_shell_code_in_the_plan_title(library, slurm, tmp_path):
    title = "it's $(touch made)\ntouch made\r#SBATCH --nodes=9 `touch made` \\"
    variables = {"SLURM_JOB_NODELIST": "localhost", "SLURM_JOB_ID": "1"}
    script = export_plan(make_plan(library, title=title), slurm=slurm)

    words = run_script(script, tmp_path, "--mine", "a b", **variables)

    header = [line for line in script.splitlines() if line.startswith("#SBATCH")]
    assert not (tmp_path / "made").exists()
    assert words[:4] == ["--nnodes", "4", "--nproc-per-node", "8"]
    assert words[-2:] == ["--mine", "a b"]
    assert [line for line in header if "--nodes" in line] == ["#SBATCH --nodes=4"] * slurm
    assert all(len(line.split()) == 2 for line in header)


@pytest.mark.parametrize(
    ("to", "tables", "key"),
    [
        (
            "megatron-lm",
            {"parallelism": {"pipeline": 4, "schedule": "zb-h1"}},
            "parallelism.schedule",
        ),
        ("megatron-lm", {"model": {"lora_rank": 8}}, "model.lora_rank"),
        ("megatron-lm", {"model": {"name": "resnet50"}}, "model.name"),
        ("megatron-lm", {"training": {"optimizer": "adafactor"}}, "training.optimizer"),
        ("megatron-lm", {"parallelism": {"zero": 3, "prefetch": 3}}, "parallelism.prefetch"),
        (
            "megatron-lm",
            {"synchronization": {"scheme": "diloco", "period": 9}},
            "synchronization.scheme",
        ),
        ("torchtitan", {"training": {"precision": "fp16"}}, "training.precision"),
        ("torchtitan", {"model": {"name": "gpt2"}}, "model.name"),
        ("deepspeed", {"training": {"precision": "fp8"}}, "training.precision"),
        ("deepspeed", {"parallelism": {"context": 2}}, "parallelism.context"),
        ("accelerate", {"parallelism": {"pipeline": 2}}, "parallelism.pipeline"),
        (
            "accelerate",
            {"synchronization": {"compression": "top-k"}},
            "synchronization.compression",
        ),
        (None, {}, "training.library"),
        (None, {"training": {"library": "maxtext"}}, "training.library"),
        ("maxtext", {}, "to"),
    ],
)
def test_export_of_an_unsupported_setting_raises_an_error_that_names_the_key(to, tables, key):
    tables = dict(tables)
    model = {"name": "llama3-8b"} | tables.pop("model", {})
    plan = make_plan(None, model, **tables)

    with pytest.raises(PlanError) as raised:
        export_plan(plan, to)

    assert [issue.key for issue in raised.value.faults] == [key]


def test_megatron_export_rejects_an_unsupported_architecture(tmp_path):
    path = tmp_path / "config.json"
    config = {
        "model_type": "gemma2",
        "num_hidden_layers": 4,
        "hidden_size": 256,
        "intermediate_size": 512,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "head_dim": 64,
        "vocab_size": 1024,
        "sliding_window": 128,
    }
    path.write_text(json.dumps(config))
    plan = make_plan("nemo", {"file": str(path), "sequence_length": 1024})

    with pytest.raises(PlanError, match=r"model.file: .*placement of norms"):
        export_plan(plan)


@pytest.mark.parametrize("library", ["nemo", "torchtitan", "deepspeed", "hf-fsdp"])
def test_plan_saved_to_toml_exports_the_same_text_as_the_original(library, tmp_path):
    plan, path = make_plan(library), tmp_path / "plan.toml"
    path.write_text(plan.dump())

    assert export_plan(path) == export_plan(plan)


def test_export_command_prints_the_script_or_an_error_with_the_line_number(tmp_path, capsys):
    path = tmp_path / "plan.toml"
    path.write_text(
        '[model]\nname = "llama3-8b"\n[batch]\nglobal = 8\n[parallelism]\ncontext = 2\n'
        '[cluster]\ndevice = "h100"\ngpus_per_node = 8\n'
    )

    assert run_command(["export", str(path), "--to", "nemo", "--set", "parallelism.zero=1"]) == 0
    assert "--context-parallel-size 2" in capsys.readouterr().out
    with pytest.raises(PlanError, match=r"plan.toml:6:\d+: parallelism.context"):
        run_command(["export", str(path), "--to", "deepspeed"])
    with pytest.raises(PlanError, match="--slurm"):
        run_command(["export", str(path), "--to", "deepspeed", "--slurm"])


@pytest.mark.parametrize(
    ("reshard", "strategy"), [(True, "HYBRID_SHARD"), (False, "HYBRID_SHARD_ZERO2")]
)
def test_fsdp1_hybrid_sharding_exports_as_a_strategy_without_a_device_mesh(reshard, strategy):
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 16, "micro": 1},
            "parallelism": {"zero": 3, "fsdp_version": 1, "shard": 8} | {"reshard": reshard},
            "training": {"library": "hf-fsdp"},
            "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
        }
    )
    text = export_plan(plan)
    assert f'fsdp_sharding_strategy: "{strategy}"' in text
    assert "parallelism_config" not in text
