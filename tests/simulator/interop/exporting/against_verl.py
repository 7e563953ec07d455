"""verl's own Hydra configuration has the record's defaults, and its validator accepts exports.

`make test-export` installs verl and runs this file. Ray is imported, but never started.
"""

from pathlib import Path

import pytest
import verl
from hydra import compose, initialize_config_dir
from omegaconf import OmegaConf
from transformers import Qwen2Config
from verl.trainer.ppo.utils import need_critic, need_reference_policy
from verl.utils.config import omega_conf_to_dataclass, validate_config

from rehearsal import PlanError, export_plan, search
from rehearsal.simulator.planning.libraries.tools.verl import VERL
from tests.simulator.interop.exporting.test_verl_export import check_round_trip
from tests.simulator.interop.exporting.verl_jobs import FEATURES, list_command_words, make_rl_plan
from tests.simulator.interop.importing.helpers import import_files
from tests.simulator.prediction.rollout.generated_plans import generate_rl_plan

pytestmark = pytest.mark.filterwarnings("ignore")  # about missing GPU libraries
MAIN = "verl.trainer.main_ppo"
FULLY_ASYNC = "verl.experimental.fully_async_policy.fully_async_main"
CONFIG_NAMES = {
    MAIN: "ppo_trainer",
    FULLY_ASYNC: "fully_async_ppo_trainer",
    "verl.experimental.one_step_off_policy.main_ppo": "one_step_off_ppo_trainer",
}


def compose_config(program, *overrides):
    folder = Path(verl.__file__).parent.joinpath(*program.split(".")[1:-1], "config")
    with initialize_config_dir(str(folder), version_base=None):
        return compose(CONFIG_NAMES[program], list(overrides))


def validate(plan, folder):
    check_script(plan, export_plan(plan), folder)


def check_script(plan, script, folder):
    words = list_command_words(script)
    Qwen2Config(architectures=["Qwen2ForCausalLM"]).save_pretrained(folder)
    words += [f"critic.model.path={folder}", "+critic.model.load_tokenizer=False"]
    config = compose_config(*words[words.index("-m") + 1 :])
    rollout = omega_conf_to_dataclass(config.actor_rollout_ref.rollout)
    assert rollout.n == plan.rollout.samples_per_prompt
    assert need_critic(config) == (plan.training.objective == "ppo")
    if FULLY_ASYNC in words:  # it requires a batch size of 0, and does not call the validator
        config.data.train_batch_size = plan.rollout.prompts
    if plan.model.lora_rank:  # the check of the rank imports vLLM
        config.actor_rollout_ref.rollout.name = "sglang"
    validate_config(config, need_reference_policy(config), need_critic(config))
    if need_critic(config):
        critic = omega_conf_to_dataclass(config.critic)
        # The experimental trainers read this attribute, and the V1 trainer this budget.
        assert MAIN in words or critic.model.fsdp_config
        assert critic.ppo_infer_max_token_len_per_gpu == critic.ppo_max_token_len_per_gpu
    # vLLM and verl's workers check these, but need GPUs.
    assert rollout.max_num_seqs <= rollout.max_num_batched_tokens
    assert rollout.prompt_length < rollout.max_model_len
    if config.actor_rollout_ref.actor.use_dynamic_bsz:
        budget = config.actor_rollout_ref.actor.ppo_max_token_len_per_gpu
        assert rollout.max_model_len <= budget * plan.parallelism.context


def test_the_record_has_verls_defaults():
    assert verl.__version__.startswith(VERL.version)
    main, fully_async = map(compose_config, (MAIN, FULLY_ASYNC))
    defaults = {
        name: OmegaConf.select(main, name, default=OmegaConf.select(fully_async, name))
        for name in VERL.option_defaults
    }
    assert defaults == VERL.option_defaults


@pytest.mark.parametrize(
    "override",
    ["model_engine=dp", "model_engine=megatron", "trainer.v1.trainer_mode=colocate_async"],
)
def test_a_command_imports_as_the_config_that_hydra_composes(override, tmp_path):
    models = ["actor_rollout_ref.model.path=Qwen/Qwen3-8B", "critic.model.path=Qwen/Qwen3-8B"]
    overrides = [override, *models]
    script = f"pip install verl=={VERL.version}\npython3 -m {MAIN} {' '.join(overrides)}"
    config = OmegaConf.to_yaml(compose_config(MAIN, *overrides))
    plans = [import_files(tmp_path, files).plan for files in ({"a.sh": script}, {"a.yaml": config})]
    stated, composed = (plan.model_dump(exclude={"imported"}) for plan in plans)
    assert stated == composed


@pytest.mark.parametrize("seed", range(50))
def test_generated_plans_are_accepted_and_import_again(seed, tmp_path):
    plan = generate_rl_plan(seed)
    try:
        export_plan(plan)
    except PlanError as error:
        remedies = {"batch.padding": "longest", "rollout.oversampling": 1}
        remedies["training.objective"] = "grpo"
        plan = plan.replace({issue.key: remedies[issue.key] for issue in error.faults})
    validate(plan, tmp_path)
    check_round_trip(plan, tmp_path)


@pytest.mark.parametrize("name", FEATURES)
def test_features_are_accepted(name, tmp_path):
    validate(make_rl_plan(FEATURES[name]), tmp_path)


@pytest.mark.parametrize("library", VERL.backends)
def test_the_split_that_search_chooses_is_accepted(library, tmp_path):
    changes = {"training.library": library, "rollout.gpus": 4, "rollout.max_staleness": 2}
    plan = search(make_rl_plan(changes), budget=10).ranked[0].plan
    validate(plan, tmp_path)
    check_round_trip(plan, tmp_path)
