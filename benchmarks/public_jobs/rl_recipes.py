"""Print the memory verdict of every GRPO and PPO recipe of verl and NeMo-RL that names its GPUs.

Their authors run these jobs, so each OOM needs an explanation. A verl script names its GPU in a
comment, and a NeMo-RL recipe by the test suite that lists it. verl's `examples/tuning` is left out,
because the memory model was developed on it. Mean lengths are the importer's guesses. A model that
is not in the catalogue needs its config.json from the Hugging Face Hub or its cache.

    python -m benchmarks.public_jobs.rl_recipes --verl CHECKOUT --nemo-rl CHECKOUT [--match TEXT]
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks import build_parser
from rehearsal import PlanError, import_plan
from rehearsal.simulator.interop.importing.value_parsing import match_first
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.memory import find_rollout_memory

GIB = 2**30
GPU_COMMENT = re.compile(
    r"^#.*?(?<![A-Z])(GB200|B200|H100|H200|H800|H20|A100|A800)\b", re.MULTILINE
)
RL_TEST = re.compile(
    r"^tests/test_suites/(\S+/(?:vlm_)?(?:grpo|dapo|gdpo|ppo|prorl)\S*)\.sh", re.MULTILINE
)
VERDICTS = {"yes": "fits", "close": "OOM risk", "no": "OOM"}
LOCAL_CHECKPOINTS = {"deepseek-v3|dsv3": "deepseek-v3", "qwen3_5_35b": "Qwen/Qwen3.5-35B-A3B"}
"""The models of the recipes that leave the checkpoint to the user, by file name pattern."""


class Recipe(NamedTuple):
    """A job's file, and the GPU that its authors name."""

    path: Path
    gpu: str


def list_verl_recipes(checkout: Path) -> Iterator[Recipe]:
    """Yield the RL scripts with the first GPU that their comments name."""
    for path in sorted(checkout.rglob("*.sh")):
        text = path.read_text() if path.is_file() else ""
        gpu = GPU_COMMENT.search(text)
        if gpu and "actor_rollout_ref" in text and checkout / "examples/tuning" not in path.parents:
            yield Recipe(path, gpu[1].lower())


def list_nemo_rl_recipes(checkout: Path) -> Iterator[Recipe]:
    """Yield the RL configs of the test suites, which run on H100 unless they are named GB200."""
    for suite in sorted(checkout.glob("tests/test_suites/*.txt")):
        if suite.stem == "disabled":
            continue
        for name in RL_TEST.findall(suite.read_text()):
            path = checkout / "examples/configs/recipes" / f"{name}.yaml"
            yield Recipe(path, "gb200" if "gb200" in suite.stem else "h100")


def judge(recipe: Recipe) -> tuple[str, str]:
    """Return a recipe's verdict and its peaks, without simulating a step."""
    overrides = [f"cluster.device={recipe.gpu}"]
    if model := match_first(LOCAL_CHECKPOINTS, recipe.path.name):
        overrides.append(f"model.name={model}")
    try:
        plan = resolve_plan(import_plan(recipe.path, overrides).plan)
    except PlanError as error:
        issue = error.faults[0]
        is_unknown = issue.key in {"model", "model.name"}
        return "unknown model" if is_unknown else "invalid", f"{issue.key}: {issue.problem}"
    memory = find_rollout_memory(plan)
    if not memory.generators.fits:
        needed = memory.generators.required_bytes / GIB
        budget = memory.generators.budget_bytes / GIB
        return "OOM", f"a generator needs {needed:.1f} of its {budget:.1f} GiB"
    peaks = " / ".join(f"{peak / GIB:.0f}" for peak in memory.by_phase)
    is_likely_oom = memory.verdict == "close" and memory.utilization > 1
    verdict = "likely OOM" if is_likely_oom else VERDICTS[memory.verdict]
    return verdict, f"{peaks} of {memory.capacity / GIB:.0f} GiB"


def main() -> None:
    """Print a line for each recipe, and the counts for each tool."""
    parser = build_parser(__doc__)
    parser.add_argument("--verl", type=Path, required=True)
    parser.add_argument("--nemo-rl", type=Path, required=True)
    parser.add_argument("--match", default="", help="a regular expression for the file names")
    args = parser.parse_args()
    print("verdict, recipe, GPU, peaks of generation / log-probabilities / update")
    for tool, recipes in (
        ("verl", list_verl_recipes(args.verl)),
        ("NeMo-RL", list_nemo_rl_recipes(args.nemo_rl)),
    ):
        counts = Counter[str]()
        for recipe in dict.fromkeys(recipes):
            if re.search(args.match, recipe.path.name):
                verdict, details = judge(recipe)
                counts[verdict] += 1
                print(f"{verdict:13} {recipe.path.stem} {recipe.gpu}: {details}", flush=True)
        print(f"{tool}: {', '.join(f'{count} {name}' for name, count in counts.most_common())}")


if __name__ == "__main__":
    main()
