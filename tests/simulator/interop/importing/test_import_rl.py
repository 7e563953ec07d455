"""`import` reads the RL jobs of verl, NeMo-RL and TRL."""

import json
import pprint

import pytest
import yaml

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.importer import import_plan
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths

VERL = """\
limit=$((1024 * 2))
python3 -m {program} \\
    algorithm.adv_estimator=grpo \\
    data.train_batch_size=64 \\
    data.max_response_length=${{limit}} \\
    actor_rollout_ref.model.path=Qwen/Qwen2.5-7B \\
    actor_rollout_ref.actor.optim.lr=1e-6 \\
    actor_rollout_ref.actor.ppo_mini_batch_size=16 \\
    actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=2 \\
    actor_rollout_ref.rollout.n=6 \\
    {more} "$@"
"""
ACTOR = "actor_rollout_ref.actor."
NEMO_BASE = """\
grpo: {num_prompts_per_step: 8, num_generations_per_prompt: 16, async_grpo: {enabled: false}}
loss_fn: {reference_policy_kl_penalty: 0.01}
policy:
  model_name: Qwen/Qwen2.5-7B
  precision: bfloat16
  train_global_batch_size: 64
  train_micro_batch_size: 4
  max_total_sequence_length: 512
  dtensor_cfg: {enabled: true, tensor_parallel_size: 2, activation_checkpointing: true}
  sequence_packing:
    enabled: true
    train_mb_tokens: ${mul:${policy.max_total_sequence_length}, ${..train_micro_batch_size}}
  generation:
    max_new_tokens: ${policy.max_total_sequence_length}
    vllm_cfg: {tensor_parallel_size: 2, gpu_memory_utilization: 0.7, enforce_eager: true}
    colocated: {enabled: true}
cluster: {num_nodes: 1, gpus_per_node: 8}
"""
NEMO_CHILD = """\
defaults: ../base.yaml
grpo: {async_grpo: {enabled: true, max_trajectory_age_steps: 2, in_flight_weight_updates: true}}
policy:
  max_total_sequence_length: 2048
  megatron_cfg:
    enabled: true
    pipeline_model_parallel_size: 4
    num_layers_in_first_pipeline_stage: 6
    num_layers_in_last_pipeline_stage: 6
  generation:
    vllm_cfg: {_override_: true, tensor_parallel_size: 4}
    colocated: {enabled: false, resources: {num_nodes: 1, gpus_per_node: 8}}
cluster: {num_nodes: 3}
"""
TRL = (
    "accelerate launch --num_processes 4 grpo.py --model_name_or_path Qwen/Qwen2.5-0.5B --bf16"
    " --per_device_train_batch_size 4 --gradient_accumulation_steps 2 --max_completion_length 1024"
    " --num_generations 4 --use_vllm"
)


def run_import(folder, name, text, *overrides, **options):
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).write_text(text)
    return import_plan(folder / name, overrides, **options)


def import_verl(folder, more="", *overrides, program="verl.trainer.main_ppo"):
    return run_import(folder, "run.sh", VERL.format(program=program, more=more), *overrides)


def guessed_keys(plan):
    return {guess.key for guess in plan.imported.guesses}


def test_verl_grpo_counts_its_mini_batch_in_prompts(tmp_path):
    plan = import_verl(tmp_path).plan
    rollout = plan.rollout
    assert (rollout.prompts, rollout.samples_per_prompt, plan.batch.global_) == (64, 6, 96)
    assert (rollout.max_response_length, rollout.tensor, rollout.memory_fraction) == (2048, 2, 0.5)
    assert (plan.training.objective, plan.training.reference_model) == ("grpo", False)
    assert (plan.parallelism.zero, plan.parallelism.recompute, plan.batch.micro) == (3, "full", 2)
    assert [entry.key for entry in plan.imported.dropped] == ["rollout.max_context_length"]
    assert predict(plan).rollout.section.scheme == "colocated"


def test_unknown_lengths_are_guesses_until_they_are_set(tmp_path):
    keys = {"rollout.response_length", "rollout.prompt_length"}
    assert keys <= guessed_keys(import_verl(tmp_path).plan)
    plan = import_verl(tmp_path, "", *(f"{key}=300" for key in keys)).plan
    assert not keys & guessed_keys(plan)
    assert plan.rollout.response_length == plan.rollout.prompt_length == 300


def test_verl_ppo_under_megatron_with_a_token_budget(tmp_path):
    more = (
        f"--config-name=ppo_megatron_trainer.yaml algorithm.adv_estimator=gae"
        f" {ACTOR}use_kl_loss=True"
        f" {ACTOR}megatron.tensor_model_parallel_size=2 {ACTOR}megatron.context_parallel_size=2"
        f" {ACTOR}use_dynamic_bsz=True {ACTOR}ppo_max_token_len_per_gpu=4096 trainer.nnodes=2"
    )
    plan = import_verl(tmp_path, more).plan
    assert (plan.training.library, plan.training.objective) == ("megatron-lm", "ppo")
    assert plan.training.reference_model is True
    assert (plan.parallelism.tensor, plan.parallelism.context, plan.parallelism.data) == (2, 2, 4)
    assert plan.batch.max_tokens == 8192


@pytest.mark.parametrize(
    ("program", "more", "expected"),
    [
        (
            "verl.experimental.one_step_off_policy.main_ppo",
            "trainer.nnodes=2 trainer.n_gpus_per_node=6 rollout.nnodes=2 rollout.n_gpus_per_node=2",
            ("one-step-off", 2, 4, 12, 64),
        ),
        (
            "verl.experimental.fully_async_policy.fully_async_main",
            (
                "rollout.nnodes=3 async_training.staleness_threshold=0.5"
                " async_training.require_batches=2"
            ),
            ("asynchronous", 4, 24, 8, 16 * 2 * 4),
        ),
        (
            "verl.trainer.main_ppo",
            "trainer.v1.trainer_mode=separate_async actor_rollout_ref.rollout.nnodes=1",
            ("asynchronous", 2, 8, 8, 64),
        ),
        (
            "verl.trainer.main_ppo",
            "trainer.v1.trainer_mode=colocate_async",
            ("colocated-asynchronous", 1, 0, 8, 64),
        ),
    ],
)
def test_verl_trainer_modes_give_the_scheme_and_its_gpus(tmp_path, program, more, expected):
    plan = import_verl(tmp_path, more, program=program).plan
    rollout = plan.rollout
    actual = (rollout.scheme, plan.cluster.nodes, rollout.gpus, plan.world_size, rollout.prompts)
    assert actual == expected


@pytest.mark.parametrize(
    "setting",
    [f"{ACTOR}ppo_epochs=4", "reward_model.enable=True", f"{ACTOR}new_option=3", "$(more_flags)"],
)
def test_verl_settings_that_the_plan_lacks_are_reported(tmp_path, setting):
    context = "actor_rollout_ref.rollout.max_model_len=4096"
    (entry,) = import_verl(tmp_path, f"{context} {setting}").plan.imported.dropped
    assert setting.partition("=")[0] in entry.setting


def test_a_count_below_one_is_an_error(tmp_path):
    (fault,) = import_verl(tmp_path, "actor_rollout_ref.rollout.n=0").faults
    assert (fault.key, fault.problem) == ("actor_rollout_ref.rollout.n", "is 0")


VERL_CONFIG = {
    "actor_rollout_ref": {
        "actor": {
            "ppo_mini_batch_size": 32,
            "ppo_micro_batch_size_per_gpu": 4,
            "use_kl_loss": True,
        },
        "model": {"path": "Qwen/Qwen2.5-0.5B", "use_remove_padding": False, "override_config": {}},
        "rollout": {"n": 8, "enforce_eager": True, "max_num_seqs": 1024},
    },
    "algorithm": {"adv_estimator": "grpo"},
    "data": {"max_prompt_length": 256, "max_response_length": 4096, "train_batch_size": 128},
    "trainer": {"logger": ["console", "wandb"], "nnodes": 1, "n_gpus_per_node": 4},
}


def test_verl_log_yaml_and_wandb_config_agree(tmp_path):
    lines = pprint.pformat(VERL_CONFIG, width=50).splitlines()
    lines = [f"\x1b[36m(TaskRunner pid=7)\x1b[0m {line}" for line in lines]
    lines.insert(4, "(WorkerDict pid=9) {'other': 1}")
    texts = {
        "job.log": "\n".join(lines),
        "job.yaml": yaml.dump(VERL_CONFIG),
        "config.yaml": yaml.dump({name: {"value": table} for name, table in VERL_CONFIG.items()}),
    }
    log, *others = (run_import(tmp_path, name, text).plan for name, text in texts.items())
    assert (log.batch.padding, log.model.sequence_length) == ("max-length", 4352)
    assert (log.rollout.cuda_graph, log.world_size, log.batch.global_) == (False, 4, 256)
    assert all(plan.dump() == log.dump() for plan in others)


@pytest.mark.parametrize("spread", [0.4, 1.2])
def test_verl_log_gives_the_lengths_and_their_spread(tmp_path, spread):
    sizes = {"prompts": 128, "samples_per_prompt": 8, "prompt_length": 90}
    section = RolloutSection(
        **sizes, response_length=700, max_response_length=4096, length_spread=spread
    )
    steps = [
        f"step:{number} - response_length/mean:{sum(step) / len(step):.3f} - response_length/max:"
        f"{max(step)} - response_length/clip_ratio:{step.count(4096) / len(step):.3f}"
        " - prompt_length/mean:np.float64(90.2) - timing_s/step:9.0"
        for number, step in enumerate(draw_response_lengths(section, 0), start=1)
    ]
    plan = run_import(tmp_path, "job.log", "\n".join([pprint.pformat(VERL_CONFIG), *steps])).plan
    assert plan.rollout.prompt_length == 90
    assert plan.rollout.response_length == pytest.approx(700, rel=0.05)
    assert plan.rollout.length_spread == pytest.approx(spread, rel=0.1)
    assert "rollout.response_length" not in guessed_keys(plan)


def test_nemo_rl_config_resolves_its_interpolations(tmp_path):
    plan = run_import(tmp_path, "base.yaml", NEMO_BASE).plan
    assert plan.rollout.max_sample_length == 512
    assert plan.batch.max_tokens == 2048
    assert (plan.parallelism.tensor, plan.parallelism.fsdp_version) == (2, 2)
    assert (plan.rollout.cuda_graph, plan.rollout.memory_fraction) == (False, 0.7)
    assert "rollout.response_length" in guessed_keys(plan)


def test_nemo_rl_command_overrides_a_config_that_inherits(tmp_path):
    (tmp_path / "base.yaml").write_text(NEMO_BASE)
    run_import(tmp_path, "recipes/child.yaml", NEMO_CHILD)
    command = (
        "uv run examples/run_grpo.py --config recipes/child.yaml policy.train_micro_batch_size=2"
    )
    for script in (command, f'COMMAND="{command}" \\\n sbatch --nodes=3 ray.sub'):
        plan = run_import(tmp_path, "run.sh", script).plan
        rollout = plan.rollout
        assert (rollout.gpus, plan.world_size, rollout.max_staleness) == (8, 16, 2)
        assert (rollout.tensor, rollout.memory_fraction, rollout.cuda_graph) == (4, 0.6, True)
        assert (plan.batch.max_tokens, plan.parallelism.stages) == (4096, (6, 8, 8, 6))


def import_nemo_rl(folder, policy, *overrides):
    (folder / "base.yaml").write_text(NEMO_BASE)
    text = yaml.safe_dump({"defaults": "base.yaml", "grpo": {}, "policy": policy})
    return run_import(folder, "child.yaml", text, *overrides).plan


def test_uneven_stages_count_the_layers_of_a_config_json(tmp_path):
    config = {
        "model_type": "llama",
        "num_hidden_layers": 7,
        "hidden_size": 256,
        "intermediate_size": 512,
        "num_attention_heads": 4,
        "vocab_size": 1024,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    layout = {"pipeline_model_parallel_size": 2, "num_layers_in_first_pipeline_stage": 2}
    policy = {"model_name": str(tmp_path), "megatron_cfg": {"enabled": True, **layout}}
    assert import_nemo_rl(tmp_path, policy).parallelism.stages == (2, 5)


@pytest.mark.parametrize(
    ("name", "kwargs", "expected"),
    [
        ("torch.optim.AdamW", {}, ("adam", True)),
        ("torch.optim.AdamW", {"foreach": False}, ("adam", False)),
        ("torch.optim.AdamW", {"fused": True}, ("adam", False)),
        (
            "transformer_engine.pytorch.optimizers.FusedAdam",
            {"exp_avg_dtype": "torch.bfloat16", "exp_avg_sq_dtype": "torch.bfloat16"},
            ("adam-bf16", False),
        ),
    ],
)
def test_nemo_rl_dtensor_optimizer_is_read(tmp_path, name, kwargs, expected):
    training = import_nemo_rl(tmp_path, {"optimizer": {"name": name, "kwargs": kwargs}}).training
    assert (training.optimizer, training.foreach) == expected


@pytest.mark.parametrize(("engine", "tp_size"), [({}, 4), ({"tensor_model_parallel_size": 2}, 2)])
def test_nemo_rl_megatron_engine_defaults_to_the_trainers_layout(tmp_path, engine, tp_size):
    policy = {
        "megatron_cfg": {"enabled": True, "tensor_model_parallel_size": 4},
        "generation": {"backend": "megatron", "mcore_generation_config": engine},
    }
    assert import_nemo_rl(tmp_path, policy).rollout.tensor == tp_size


def test_nemo_rl_mtp_layers_are_asked_for(tmp_path):
    import_nemo_rl(tmp_path, {"megatron_cfg": {"enabled": True, "mtp_num_layers": 0}})
    with pytest.raises(PlanError, match=r"--set model\.mtp_layers="):
        import_nemo_rl(tmp_path, {"megatron_cfg": {"enabled": True, "mtp_num_layers": 2}})


def test_nemo_rl_parent_can_be_passed_and_is_required(tmp_path):
    with pytest.raises(PlanError, match=r"inherits from \.\./base\.yaml, which was not found"):
        run_import(tmp_path, "child.yaml", NEMO_CHILD)
    run_import(tmp_path, "other/base.yaml", NEMO_BASE)
    plan = import_plan(tmp_path / "child.yaml", others=[tmp_path / "other/base.yaml"]).plan
    assert plan.rollout.prompts == 8


def test_nemo_rl_cycles_end(tmp_path):
    with pytest.raises(PlanError, match="inherits from itself"):
        run_import(tmp_path, "loop.yaml", "defaults: loop.yaml\ngrpo: {}")
    text = NEMO_BASE.replace("size: 64", "size: ${policy.train_global_batch_size}")
    (fault,) = run_import(tmp_path, "base.yaml", text).faults
    assert fault.key == "policy.train_global_batch_size"


def test_trl_colocates_vllm_and_generates_for_several_updates(tmp_path):
    script = f"{TRL} --vllm_mode colocate --steps_per_generation 8 --beta 0.04 --max_steps 100"
    plan = run_import(tmp_path, "run.sh", script).plan
    rollout = plan.rollout
    assert (plan.batch.global_, rollout.prompts, rollout.samples_per_prompt) == (32, 32, 4)
    assert (rollout.gpus, rollout.memory_fraction, plan.run.steps) == (0, 0.3, 25)
    assert (plan.training.objective, plan.training.reference_model) == ("grpo", True)
    assert [entry.key for entry in plan.imported.dropped] == ["rollout.max_context_length"]
    assert predict(plan).rollout.num_updates == 4


@pytest.mark.parametrize(
    ("server", "gpus"),
    [("trl vllm-serve --model m --tensor_parallel_size 2 --data_parallel_size 2 &", 4), ("", 1)],
)
def test_trl_server_gets_gpus_of_its_own(tmp_path, server, gpus):
    plan = run_import(tmp_path, "run.sh", f"{server}\n{TRL} --vllm_mode server").plan
    assert (plan.rollout.scheme, plan.rollout.gpus, plan.world_size) == ("lockstep", gpus, 4)
    assert ("rollout.gpus" in guessed_keys(plan)) == (not server)
    assert plan.batch.global_ == 32


def test_trl_keeps_vllm_awake_unless_told_otherwise(tmp_path):
    for option, sleeps in (("", False), ("--vllm_enable_sleep_mode", True)):
        assert run_import(tmp_path, "run.sh", f"{TRL} {option}").plan.rollout.sleep is sleeps


def test_trl_gpu_guess_holds_whole_groups(tmp_path):
    text = "model_name_or_path: gpt2\nnum_generations: 14\nper_device_train_batch_size: 16\n"
    plan = run_import(tmp_path, "job.yaml", text).plan
    assert (plan.world_size, plan.batch.global_, plan.rollout.prompts) == (7, 112, 8)
    assert "cluster.gpus_per_node" in guessed_keys(plan)


def test_trl_server_is_part_of_the_cluster_that_the_user_sets(tmp_path):
    text = (
        "model_name_or_path: Qwen/Qwen2.5-0.5B\nnum_generations: 2\nuse_vllm: true\n"
        "vllm_mode: server\nper_device_train_batch_size: 4\n"
    )
    plan = run_import(tmp_path, "job.yaml", text, "cluster.gpus_per_node=8", "rollout.gpus=2").plan
    assert (plan.world_size, plan.batch.global_, plan.rollout.prompts) == (6, 24, 12)
