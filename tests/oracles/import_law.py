"""Check that an import gives no verdict on another job.

Each option that changes a job's memory either changes its plan, without a warning, or makes the
import ask for a key at the option's line. Once the keys are stated, the import succeeds. Its result
never says "fits", and its search has no winner, next to a finding that the job will fail or that an
unread option changes the memory.
"""

# ruff: noqa: T201 - a program for the terminal
import re
import sys
import tempfile
import tomllib
from pathlib import Path

from rehearsal import import_plan, search, simulate
from tests.oracles.arguments import parse_seeds
from tests.oracles.generated_jobs import generate_job

ANSWERS = {
    **dict.fromkeys(("model.lora_rank", "model.modules_to_save", "model.quantization"), ""),
    **dict.fromkeys(("training.offload", "training.offload_parameters"), "false"),
    **dict.fromkeys(("training.offload_activations", "training.fp8_param_gather"), "false"),
    **dict.fromkeys(("training.optimizer_in_backward", "training.reference_model"), "false"),
    "training.optimizer": "adam",
    "training.library": "hf-fsdp",
    "model.name": "gpt2",
    "model.layers": "36",
    "model.loss_chunks": "1",
    "model.kernels": "liger",
    "model.attention": "flash",
    "batch.micro": "1",
    "parallelism.recompute": "full",
    "rollout.tensor": "2",
}
FAILURE = re.compile(r".*(does not support|is OOM|will fail|CANNOT LAUNCH).*")
MEMORY = re.compile(r"(?<!reallocate )memory|peak|OOM|offload|stays? on the GPU|more state")
"""Finds the warnings which admit that the job's memory differs from the plan's."""


def check_import(job, folder, *, has_search=True):
    """Raise an `AssertionError` if the import of a job breaks the law."""
    path = folder / job.kind.file_name

    def run_import(text, *answers):
        path.write_text(text)
        return import_plan(path, [*job.overrides, *answers])

    text = job.format()
    first = run_import(text)
    asked_lines = set()
    for fault in first.faults:
        assert "add --set" in fault.hint, f"not a question: {fault.format()}"
        numbers = re.findall(rf"\({path.name}, line (\d+)\)", fault.problem)
        assert numbers, f"no line: {fault.format()}"
        asked_lines |= {text.splitlines()[int(number) - 1].strip(" \\,") for number in numbers}
    for option in job.neutral:
        assert option not in asked_lines, f"asks about {option}"

    for option in job.savers:
        other = run_import(job.format(without=option))
        is_asked = len(other.faults) < len(first.faults) or any(
            set(_list_words(line)) <= set(_list_words(option)) for line in asked_lines
        )
        assert is_asked or _list_tables(other) != _list_tables(first), f"ignores {option}"

    has_lora = "lora_r" in text
    answers = ANSWERS | ({"model.lora_rank": "16"} if has_lora else {})
    last = run_import(text, *(f"{fault.key}={answers[fault.key]}" for fault in first.faults))
    assert not last.faults, f"the answers do not suffice: {last.faults[0].format()}"
    plan = last.plan
    dropped = {word for entry in plan.imported.dropped for word in _list_words(entry.setting)}
    for option in job.savers:
        name = max(_list_words(option)[:2], key=len)
        assert name not in dropped, f"only warns of {option}"

    check_findings(plan, has_search=has_search)


def check_findings(plan, *, has_search):
    """Raise an `AssertionError` if a plan fits, or has a winner, next to a finding against it."""
    reasons = [entry.reason for entry in plan.imported.dropped if not entry.key]
    admission = next(filter(MEMORY.search, reasons), None)
    plans = {"fits": plan}
    if has_search and (ranked := search(plan).ranked):
        plans["has a winner"] = ranked[0].plan
    for claim, claimed_plan in plans.items():
        result = simulate(claimed_plan)
        finding = admission or FAILURE.search(result.text())
        is_claimed = result.fits != "no" or claimed_plan is not plan
        assert not (is_claimed and finding), f"{claim}, although {finding}"


def _list_words(text):
    return re.findall(r"[a-z]\w+", text.lower().replace("-", "_"))


def _list_tables(imported):
    return {k: v for k, v in tomllib.loads(imported.text).items() if k != "imported"}


if __name__ == "__main__":
    seeds = parse_seeds(__doc__)
    num_failed = 0
    for seed in seeds:
        with tempfile.TemporaryDirectory() as folder_name:
            try:
                check_import(generate_job(seed), Path(folder_name))
            except Exception as error:  # noqa: BLE001 - the run goes on
                num_failed += 1
                print(f"seed {seed}: {error!r}", flush=True)
    print(f"{num_failed} of {len(seeds)} imports break the law")
    sys.exit(int(num_failed > 0))
