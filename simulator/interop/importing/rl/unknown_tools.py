"""Refuse the RL jobs that no importer reads, so that they never pass for supervised training."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.value_parsing import match_first
from rehearsal.simulator.planning.text.file_reader import file_error

_TOOLS = {
    r"\bskyrl[\w.]*\.entrypoints\.main|\bgenerator\.n_samples_per_prompt": "SkyRL",
    r"\bgconfig\.n_samples|\bareal\.(infra\.)?launcher\S* \S*(grpo|ppo|dapo|rl)": "AReaL",
    r"(^| )rl (@|--trainer)|(^| )(--)?orchestrator\.": "prime-rl",
    r"\bverl\.trainer\.main( |$)|(^| )worker\.(actor|rollout)\.": "EasyR1",
    r"(^| )actor_infer\.|\bstart_(rlvr|agentic)_pipeline": "ROLL",
    r"\bgrpo_fast\.py|num_unique_prompts_rollout": "Open Instruct",
    r"perform[-_]rl[-_]step": "Megatron-RL",
}
"""Each tool, by a pattern of its command or of the names of its settings."""
_RL_OPTION = re.compile(
    r"(^|[._])(grpo|ppo|rloo|adv(antage)?_estimator|(samples|generations)_per_prompt"
    r"|num_generations|reward_(funcs?|fn|functions?)|vllm_num_engines|eps_clip|cliprange"
    # Forecasting and robotics have rollouts too, but count their steps.
    r"|(n|num)_rollouts?|rollouts?[._](n|num_gpus|batch|size|per|engine|backend|temperature)"
    r"|init_kl_coef)($|[._])"
)
_DATA_OPTION = re.compile(
    r"(dir|path|files?|name|key|ckpt|checkpoint)$|data(?!\.)|(^|[._])(eval|val)[._]"
)
_HINT = (
    "`simulate import` reads the GRPO and PPO of verl, NeMo-RL, slime and OpenRLHF, and the GRPO of"
    " TRL and ms-swift; for other jobs, write a plan with a [rollout] table. If it generates"
    " nothing, add --set training.objective=supervised"
)


def refuse_named_tool(text: str, path: Path) -> None:
    """Raise `PlanError` if a command, or the names of a config, are those of another RL tool."""
    if tool := match_first(_TOOLS, text):
        raise _build_error(path, tool)


def refuse_rl_settings(settings: Mapping[str, Any], path: Path) -> None:
    """Raise `PlanError` if any of these dotted settings means reinforcement learning."""
    names = [k for k, v in settings.items() if str(v).lower() not in {"false", "none", "0", ""}]
    refuse_named_tool(" ".join(names), path)
    for name in names:
        if _RL_OPTION.search(name) and not _DATA_OPTION.search(name):
            raise _build_error(path, f"an unknown tool (it sets {abbreviate(name)})")


def _build_error(path: Path, tool: str) -> PlanError:
    problem = f"is a reinforcement learning (RL) job of {tool}, which is not imported"
    return file_error(path, problem, _HINT)
