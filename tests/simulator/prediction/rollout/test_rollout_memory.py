"""The memory of each phase of an RL step, on jobs that are known to run, and the OOM advice."""

import tomllib
from itertools import chain

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.summary import format_memory_fit
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.fullest_micro_batch import estimate_most_tokens
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.memory import find_rollout_memory
from tests.simulator.interop.importing.helpers import import_files

GIB = 2**30


def describe_samples(*values):
    names = "prompts samples_per_prompt prompt_length response_length max_response_length"
    return dict(zip(names.split(), values, strict=True))


# verl ran this batch on one H100 (docs/perf/device_tuning.rst).
LORA = Plan(
    model={"name": "qwen2.5-1.5b", "lora_rank": 32, "lora_targets": "all"},
    batch={"global": 640, "micro": 128, "padding": "none"},
    parallelism={"zero": 3, "fsdp_version": 1, "recompute": "full"},
    training={
        "library": "hf-fsdp",
        "objective": "grpo",
        "gradient_precision": "fp32",
        "parameter_precision": "fp32",
    },
    rollout={
        **describe_samples(128, 5, 100, 250, 1024),
        "memory_fraction": 0.1,
        "max_sequences": 512,
    },
    cluster={"device": "h100", "gpus_per_node": 1},
)
FULL = LORA.replace(
    {
        "model": {"name": "qwen2.5-32b"},
        "batch": {"global": 1024, "max_tokens": 12288},
        "rollout": {**describe_samples(256, 8, 200, 1000, 4096), "tensor": 4},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8},
    }
)
QLORA = Plan(
    model={"name": "llama3-8b", "lora_rank": 32, "quantization": "nf4"},
    batch={"global": 6},
    training={"library": "unsloth", "objective": "grpo", "precision": "fp16"},
    rollout=describe_samples(1, 6, 100, 150, 256),
    cluster={"device": "t4"},
)


def find_memory(plan, changes=None):
    return find_rollout_memory(resolve_plan(plan.replace(changes or {})))


def test_many_samples_are_not_all_of_the_maximum_length():
    assert find_memory(LORA).verdict == "yes"
    assert find_memory(LORA, {"batch.padding": "max-length"}).verdict == "no"


def test_fullest_micro_batch_agrees_with_the_draws_of_200_steps():
    steps = chain.from_iterable(draw_response_lengths(LORA.rollout, seed) for seed in range(8))
    lengths = [100 + length for step in steps for length in step]
    for size in (1, 4, 16, 128):
        drawn = max(sum(lengths[i : i + size]) for i in range(0, len(lengths), size))
        assert estimate_most_tokens(LORA.rollout, size) == pytest.approx(drawn, rel=0.15)


@pytest.mark.parametrize(
    ("tool", "verdict"),
    [(None, "yes"), ("verl", "yes"), ("nemo-rl", "yes"), ("verl-0.9.0", "no"), ("trl", "no")],
)
def test_only_tools_that_defer_the_reduction_hold_whole_gradients(tool, verdict):
    memory = find_memory(FULL, {"training.tool": tool, "rollout.sleep": True})
    assert memory.verdict == verdict
    assert (memory.peaks["update"].breakdown.allocated < 40 * GIB) == (verdict == "yes")


def test_token_budget_equals_packed_sequences_of_that_length():
    packed = {"batch.max_tokens": None, "batch.micro": 1, "batch.padding": "packed"}
    expected = find_memory(FULL, {**packed, "model.sequence_length": 12288}).by_phase
    assert find_memory(FULL).by_phase == pytest.approx(expected, rel=0.01)


def test_automatic_micro_batch_ignores_a_sequence_length_that_no_sample_fills():
    plan = Plan(
        model={"name": "qwen3-8b"},
        batch={"global": 256, "padding": "none"},
        parallelism={"tensor": 4},
        training={"library": "megatron-recipe", "objective": "grpo", "reference_model": False},
        rollout=describe_samples(128, 8, 200, 600, 4096),
        cluster={"device": "h100", "gpus_per_node": 8},
    )
    longer = plan.replace({"model.sequence_length": 16384})
    assert resolve_plan(longer).batch.micro == resolve_plan(plan).batch.micro > 1


def test_generator_that_does_not_sleep_keeps_its_budget_in_all_phases():
    asleep, awake = find_memory(LORA), find_memory(LORA, {"rollout.sleep": False})
    growth = [a - b for a, b in zip(awake.by_phase, asleep.by_phase, strict=True)]
    assert growth == pytest.approx([0, 0.1 * awake.capacity, 0.1 * awake.capacity])
    assert not LORA.replace({"training.tool": "trl"}).rollout.sleep


def test_offloaded_states_leave_the_phases_that_do_not_use_them():
    ppo = FULL.replace({"training.objective": "ppo"})
    kept, moved = (find_memory(ppo, {"rollout.offload": names}) for names in ([], ["optimizer"]))
    moments = 8 * FULL.build_model().parameters / 32
    for memory, counts in ((kept, [2, 2, 2]), (moved, [0, 0, 1])):
        sizes = [peak.breakdown.optimizer / moments for peak in memory.peaks.values()]
        assert sizes == pytest.approx(counts, rel=0.03)


@pytest.mark.parametrize(("kernels", "num_copies"), [("compiled", 1), ("eager", 5)])
def test_entropy_bonus_holds_further_copies_of_the_logits(kernels, num_copies):
    plain, bonus = (
        find_memory(LORA, {"training.entropy_bonus": name}) for name in ("none", kernels)
    )
    logit_bytes = 2 * 151_936 * estimate_most_tokens(LORA.rollout, 128)
    growth = bonus.peak.breakdown.allocated - plain.peak.breakdown.allocated
    assert growth == pytest.approx(num_copies * logit_bytes, rel=0.05)


def test_short_keys_mean_the_trainers_and_not_the_generators():
    plan = LORA.replace(expert=1, offload=True, quantization="nf4")
    assert all(
        map(plan.is_written, ("parallelism.expert", "training.offload", "model.quantization"))
    )
    assert plan.rollout == LORA.rollout


def test_dump_and_hash_tell_no_offloading_from_automatic_offloading():
    plan = LORA.replace({"rollout.offload": []})
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan
    assert plan.content_hash != LORA.content_hash


def test_swapped_reference_takes_no_memory_of_its_own():
    plan = FULL.replace({"training.tool": "nemo-rl", "rollout.offload": ["reference"]})
    without = find_memory(plan, {"training.reference_model": False})
    assert find_memory(plan).by_phase == without.by_phase


def test_budget_of_a_generator_is_no_oom_risk():
    assert find_memory(LORA, {"rollout.memory_fraction": 0.9}).verdict == "yes"


def test_generator_of_a_4_bit_model_fits_on_a_t4():
    assert find_memory(QLORA).verdict == "yes"
    assert not find_memory(QLORA, {"rollout.quantization": "none"}).generators.fits


def test_small_job_syncs_quickly_and_reports_the_peak_of_generation():
    result = simulate(QLORA.replace({"model.name": "qwen2.5-0.5b", "cluster.device": "rtx-4090"}))
    assert result.rollout.phases.weight_sync_s < 0.15 * result.step_time_s
    assert result.memory_peak_bytes == max(result.rollout.memory.by_phase) > 14 * GIB
    assert sum(result.memory.parts().values()) == pytest.approx(result.memory_peak_bytes)
    assert "in the generation phase; the trainer's peak is" in format_memory_fit(result)


@pytest.mark.parametrize(
    ("tool", "changes", "option"),
    [
        ("verl", {"batch.micro": 640}, "actor.ppo_micro_batch_size_per_gpu="),
        ("verl", {"batch.micro": 1, "batch.max_tokens": 200_000}, "ppo_max_token_len_per_gpu="),
        ("verl", {"rollout.memory_fraction": 0.03}, "rollout.gpu_memory_utilization=0.1"),
        ("verl", {"rollout.memory_fraction": 0.96, "rollout.offload": []}, "param_offload=true"),
        ("trl", {"rollout.memory_fraction": 0.85}, "--vllm_enable_sleep_mode true"),
        ("nemo-rl", {"batch.micro": 640}, "policy.train_micro_batch_size="),
    ],
)
def test_advice_names_the_tools_option_for_the_phase_at_fault(tool, changes, option):
    plan = LORA.replace({"training.tool": tool, **changes})
    remedies = find_remedies(predict(plan))
    options = " ".join(text for remedy in remedies for text in remedy.options)
    assert option in options
    assert ("--" in options) == (tool == "trl")
    assert all(find_memory(plan, remedy.change).utilization < 1 for remedy in remedies)


def test_remedys_ratio_is_that_of_whole_rl_steps():
    plan = LORA.replace({"batch.micro": 640})
    result = simulate(plan)
    remedies = result.to_json()["remedies"]
    assert remedies
    for remedy in remedies:
        ratio = simulate(plan.replace(remedy["change"])).step_time_s / result.step_time_s
        assert remedy["step_time_ratio"] == pytest.approx(ratio)


def import_verl(folder, options, gpu="h100", preamble=""):
    """Import a GRPO job; an option that starts with a dot is one of `actor_rollout_ref`."""
    command = f"python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo {options}"
    script = preamble + command.replace(" .", " actor_rollout_ref.")
    return import_files(folder, {"run.sh": script}, f"cluster.gpu={gpu}").plan


def test_verls_tested_72b_job_fits_on_32_h800(tmp_path):
    options = (
        ".model.path=Qwen/Qwen2.5-72B-Instruct .actor.use_dynamic_bsz=True .actor.use_kl_loss=True"
        " .actor.ppo_max_token_len_per_gpu=24000 .actor.fsdp_config.param_offload=True"
        " .actor.fsdp_config.optimizer_offload=True .rollout.tensor_model_parallel_size=16"
        " .rollout.n=5 trainer.nnodes=4"
    )
    plan = import_verl(tmp_path, options, "h800", "pip install verl==0.7.1\n")
    assert find_memory(plan).utilization < 1


def test_verls_tested_7b_job_fits_on_one_h100(tmp_path):
    options = (
        ".model.path=Qwen/Qwen2.5-7B-Instruct .model.lora_rank=32 data.train_batch_size=16"
        " data.max_response_length=1024 .actor.ppo_mini_batch_size=16 .actor.use_kl_loss=True"
        " .actor.ppo_micro_batch_size_per_gpu=16 .actor.fsdp_config.param_offload=True"
        " .rollout.n=5 .rollout.tensor_model_parallel_size=1 .rollout.gpu_memory_utilization=0.2"
        " .rollout.max_num_batched_tokens=1536 trainer.n_gpus_per_node=1"
    )
    assert find_memory(import_verl(tmp_path, options)).verdict == "yes"


def test_imported_verl_job_gets_advice_in_verls_options(tmp_path):
    options = (
        ".model.path=Qwen/Qwen3-8B data.train_batch_size=256 data.max_prompt_length=1024"
        " data.max_response_length=4096 .actor.ppo_mini_batch_size=64 .rollout.n=8"
        " .actor.ppo_micro_batch_size_per_gpu=32"
    )
    remedies = find_remedies(predict(import_verl(tmp_path, options)))
    texts = [text for remedy in remedies for text in remedy.options]
    assert any("ppo_micro_batch_size_per_gpu=" in text for text in texts)
    assert all(text.startswith("actor_rollout_ref.") for text in texts)


@pytest.mark.parametrize(
    ("size", "num_gpus", "samples_per_gpu"), [("14b", 2, 58), ("32b", 4, 44), ("72b", 8, 22)]
)
def test_largest_lora_batches_that_verl_ran_are_close_to_oom(size, num_gpus, samples_per_gpu):
    # verl @b178a3cd, examples/tuning: one more sample per GPU failed. The lengths are assumed.
    num_prompts = num_gpus * samples_per_gpu
    changes = {
        "model.name": f"qwen2.5-{size}",
        "batch": {"global": 5 * num_prompts, "micro": 2 * samples_per_gpu, "padding": "none"},
        "parallelism.context": 2,
        "parallelism.context_method": "ulysses",
        "training.entropy_bonus": "compiled",
        "rollout": {**describe_samples(num_prompts, 5, 100, 250, 1024), "tensor": num_gpus},
        "cluster.gpus_per_node": num_gpus,
    }
    assert 0.88 < find_memory(LORA, changes).trainer_utilization <= 1


@pytest.mark.parametrize(
    ("tool", "precision", "size"),
    [("verl", None, 4), ("verl", "bf16", 2), ("trl", None, 2), (None, "fp32", 4)],
)
def test_frozen_weights_have_the_dtype_in_which_the_model_is_loaded(tool, precision, size):
    memory = find_memory(LORA, {"training.tool": tool, "training.parameter_precision": precision})
    expected = size * LORA.build_model().frozen_parameters
    assert memory.peaks["update"].breakdown.weights == pytest.approx(expected, rel=0.05)


def test_an_alternative_that_starves_the_generator_says_why_it_is_oom():
    plan = Plan(
        model={"name": "llama3-8b", "lora_rank": 32, "quantization": "nf4"},
        batch={"global": 6},
        training={"library": "unsloth", "objective": "grpo", "precision": "fp16"},
        rollout={"prompts": 1, "samples_per_prompt": 6, "prompt_length": 100},
        cluster={"gpu": "t4"},
        response_length=150,
        max_response_length=256,
    )
    text = " ".join(simulate(plan).text().split())
    assert "GiB, OOM a generator's share of the memory would be too small" in text
    assert text.count("a generator's share") == 1
