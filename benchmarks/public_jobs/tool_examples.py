"""Import and predict every training example in the checkout of a tool.

It takes Axolotl, LLaMA-Factory, ms-swift, TRL, torchtune, torchtitan or Megatron-LM, and lists the
refusals, the OOM verdicts on GPUs that an example names, and the unread options by frequency. An
option counts as unread if the import warns about it. A model that is not in the catalogue needs its
config.json from the Hugging Face Hub; set HF_HUB_OFFLINE=1 to test the catalogue alone.

    python -m benchmarks.public_jobs.tool_examples CHECKOUT [--match REGEX] [--no-predict]
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import build_parser
from rehearsal import Plan, PlanError, RehearsalError, import_plan, simulate

GIB = 2**30
VERDICTS = {"yes": "fits its GPUs", "close": "OOM risk on its GPUs", "no": "OOM on its GPUs"}
FOLDERS = ("examples", "recipes/configs", "torchtitan/models")
TRAINING_CONFIG = (
    r"^(base_model:|optimizer:|do_train: true|(per_device_train|micro)_batch_size:|\[training\])"
)
TRAINING_MARKERS = {
    **dict.fromkeys((".yaml", ".yml", ".toml"), TRAINING_CONFIG),
    ".sh": (
        r"^[^#\n]*((swift|megatron)[\s\\]+(sft|pt|rlhf)|cli/sft\.py|cli train|SBATCH\.sh"
        r"|(pretrain_\w+|finetune_gpt|multimodal/train)\.py)"
    ),
}
"""What marks a file as a training job, by its suffix."""
DOCSTRING_COMMAND = re.compile(
    r"^(?:\w+=\S+ )*(?:python|accelerate launch) (?:.*\\\n)+.*", re.MULTILINE
)
RECIPE_FUNCTION = re.compile(r"^def ([a-z]\w+)\(\) ->", re.MULTILINE)
GPU_NAME = re.compile(
    r"(?:(\d+) ?[x*] ?|(?<![a-z\d]))(gb200|b200|h100|h200|h800|h20|a100|a800|a10|v100|l40s)s?"
    r"(?![a-z\d])"
)
OPTION_NAME = re.compile(r"(?:^|, )(--[\w.-]+|[\w.-]+(?= = ))")


class Example(NamedTuple):
    """A training job: a file, or a command that a Python file documents or defines."""

    name: str
    text: str
    path: Path | None = None


class Outcome(NamedTuple):
    """What became of an example."""

    status: str
    details: str = ""
    unread: tuple[str, ...] = ()


def list_examples() -> Iterator[Example]:
    """Yield the training examples below the current directory."""
    for path in sorted(path for folder in FOLDERS for path in Path(folder).rglob("*")):
        if not path.is_file() or path.suffix not in {*TRAINING_MARKERS, ".py"}:
            continue
        text = path.read_text(encoding="utf-8")
        if path.name == "config_registry.py":
            for recipe in RECIPE_FUNCTION.findall(text):
                command = f"MODULE={path.parent.name} CONFIG={recipe} ./run_train.sh"
                yield Example(f"{path}:{recipe}", command)
        elif path.suffix == ".py":
            for index, command in enumerate(DOCSTRING_COMMAND.findall(text), 1):
                if "--model_name_or_path" in command and "eval" not in path.name:
                    yield Example(f"{path}:{index}", command)
        elif re.search(TRAINING_MARKERS[path.suffix], text, re.MULTILINE):
            yield Example(str(path), text, path)


def find_named_gpus(example: Example) -> tuple[int, str]:
    """Return the count and type of the GPUs in an example's name or comments, or else (0, "")."""
    comments = re.findall(r"^#.*", example.text, re.MULTILINE)
    match = GPU_NAME.search("\n".join([example.name, *comments]).lower())
    return (int(match[1] or 0), match[2]) if match else (0, "")


def list_unread_options(plan: Plan) -> Iterator[str]:
    """Yield the subject of each warning, except for questions that no option answers."""
    if not plan.imported:
        return
    for entry in plan.imported.dropped:
        names = OPTION_NAME.findall(entry.setting)
        if names or not entry.key:
            yield from names or [re.sub(r"\d+", "N", entry.setting)]


def import_example(example: Example, folder: Path) -> Plan:
    """Import an example for the GPUs that it names, and save its plan in `folder`."""
    stem = re.sub(r"\W", "_", example.name)
    path = example.path or folder / f"{stem}.sh"
    if not example.path:
        path.write_text(example.text, encoding="utf-8")
    num_gpus, gpu = find_named_gpus(example)
    overrides = [f"cluster.gpu={gpu}"] if gpu else []
    imported = import_plan(path, overrides)
    if num_gpus and any(line.startswith("cluster.gpus_per_node") for line in imported.warnings):
        size = (f"cluster.nodes={-(-num_gpus // 8)}", f"cluster.gpus_per_node={min(num_gpus, 8)}")
        imported = import_plan(path, [*overrides, *size])
    (folder / f"{stem}.toml").write_text(imported.text, encoding="utf-8")
    return imported.plan


def judge(example: Example, folder: Path, *, predicts_all: bool) -> Outcome:
    """Import an example, and predict it if it names its GPUs or `predicts_all` is set."""
    _, gpu = find_named_gpus(example)
    try:
        plan = import_example(example, folder)
        result = simulate(plan) if predicts_all or gpu else None
    except PlanError as error:
        keys = {issue.key for issue in error.faults}
        status = "refused"
        if "training.objective" in keys or "(RL) job" in str(error):
            status = "unsupported objective"
        elif keys & {"model", "model.name", "training.reference_model"}:
            status = "unknown model"
        return Outcome(status, f"{error.faults[0].key}: {error.faults[0].problem}")
    except RehearsalError as error:
        return Outcome("refused", str(error))
    unread = tuple(dict.fromkeys(list_unread_options(plan)))
    if result is None:
        return Outcome("imported", "", unread)
    verdict = VERDICTS["no" if result.status == "out_of_memory" else result.fits]
    details = f"{result.memory_peak_bytes / GIB:.1f} GiB, {result.step_time_s:.3g} s {gpu}"
    return Outcome(verdict if gpu else "imported", details, unread)


def print_summary(outcomes: list[Outcome]) -> None:
    """Print the unread options by the number of examples that use them, and the totals."""
    print("\nunread options:")
    for name, count in Counter(name for each in outcomes for name in each.unread).most_common():
        print(f"{count:5} {name}")
    counts = Counter(outcome.status for outcome in outcomes)
    totals = ", ".join(f"{count} {status}" for status, count in counts.most_common())
    num_supported = len(outcomes) - counts["unknown model"] - counts["unsupported objective"]
    num_complete = num_supported - counts["refused"] - sum(bool(each.unread) for each in outcomes)
    print(f"\n{len(outcomes)} examples: {totals}")
    print(f"{num_complete} of {num_supported} with a supported model and objective are fully read")


def main() -> None:
    """Print a line for each example, and then the summary."""
    parser = build_parser(__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--match", default="", help="a regular expression for the paths")
    parser.add_argument("--no-predict", action="store_true", help="predict only on named GPUs")
    parser.add_argument("--plans", type=Path, help="a folder in which to keep the plans")
    args = parser.parse_args()
    outcomes = []
    with TemporaryDirectory() as scratch:
        folder = Path(args.plans or scratch).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        with chdir(args.checkout):  # the examples name other files relative to it
            for example in list_examples():
                if re.search(args.match, example.name):
                    outcomes.append(judge(example, folder, predicts_all=not args.no_predict))
                    status, details, unread = outcomes[-1]
                    print(f"{status:21} {example.name}: {details}", *unread, sep=" | ", flush=True)
    print_summary(outcomes)


if __name__ == "__main__":
    main()
