"""Time questions that nobody tuned, and print the median, the 95th percentile and the ten worst.

    python -m benchmarks.speed.questions [INDEX ...] [--seed 1] [--count 200] [--against CHECKOUT]

Each question is a new process with an empty cache of predictions. Its CPU time is divided by that
of `python -c "import numpy, simpy"`, which runs before and after it. With `--against`, the other
checkout answers each question next, and the figures cover the questions that both can answer.

A question that fails, such as a report of a job that does not fit, counts as not answered.
"""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median, quantiles
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tqdm import tqdm

from benchmarks import ROOT, build_parser
from benchmarks.speed.drawn_questions import KINDS, Question, draw_question
from benchmarks.timing import BenchmarkSample, question_environment, time_baseline, time_process

NUM_WORST = 10
ROW = "{:<18}{:>10}{:>10}{:>8}   {}"


class Answer(NamedTuple):
    """What one checkout needed for one question; a line of the file of `--keep`.

    Fields:
        ratio: Its CPU time ÷ the baseline's; None if it did not answer.
    """

    checkout: str
    seed: int
    number: int
    kind: str
    description: str
    ratio: float | None


def save_plans(question: Question, folder: Path) -> None:
    """Write the files that a question reads."""
    for name, plan in question.plans.items():
        plan.save(folder / name)


def ask_question(question: Question, checkout: Path) -> BenchmarkSample:
    """Time a question in a new process and an empty folder.

    Raises:
        CalledProcessError: The checkout does not answer it.
    """
    # Without -P, the current folder would come before the checkout.
    command = [sys.executable, "-P", *question.arguments]
    with TemporaryDirectory() as folder:
        save_plans(question, Path(folder))
        environment = question_environment(checkout, folder)
        return time_process(command, environment=environment, folder=Path(folder))


def time_question(question: Question, checkout: Path) -> float | None:
    """Return a question's CPU time ÷ the baseline's; None if the checkout does not answer it."""
    before = time_baseline()
    try:
        sample = ask_question(question, checkout)
    except CalledProcessError:
        return None
    return sample.cpu / fmean([before.cpu, time_baseline().cpu])


def collect_answers(
    seed: int, numbers: Sequence[int], checkouts: Sequence[Path], path: Path | None
) -> list[dict[int, Answer]]:
    """Return each checkout's answers by number, and add those that `path` lacks to it."""
    lines = path.read_text("utf-8").splitlines() if path and path.exists() else []
    stored = (Answer(**json.loads(line)) for line in lines)
    known = {(each.checkout, each.number): each for each in stored if each.seed == seed}
    for number in tqdm(numbers, leave=False, disable=None):
        missing = [each for each in checkouts if (str(each), number) not in known]
        if not missing:
            continue
        question = draw_question(seed, number)
        for checkout in missing:
            ratio = time_question(question, checkout)
            answer = Answer(str(checkout), seed, number, question.kind, question.description, ratio)
            known[answer.checkout, number] = answer
            if path:
                with path.open("a", encoding="utf-8") as file:
                    print(json.dumps(answer._asdict()), file=file)
    return [{number: known[str(each), number] for number in numbers} for each in checkouts]


def find_95th_percentile(values: Sequence[float]) -> float:
    """Return the value that one in twenty exceeds."""
    return quantiles(values, n=20, method="inclusive")[-1] if len(values) > 1 else values[0]


def format_row(label: str, ratios: Sequence[float], remark: str = "") -> str:
    """Format a figure of this checkout, and if there is another, its figure and their ratio."""
    cells = [f"{ratio:.1f}" for ratio in ratios]
    cells += [f"{ratios[0] / ratios[1]:.2f}"] if len(ratios) > 1 else ["", ""]
    return ROW.format(label, *cells, remark).rstrip()


def print_summary(answers: Sequence[Mapping[int, Answer]]) -> None:
    """Print the statistics of the questions that all checkouts answer, and this one's worst."""
    own = answers[0]
    ratios = [
        {number: answer.ratio for number, answer in each.items() if answer.ratio}
        for each in answers
    ]
    shared = sorted(set(own).intersection(*ratios))
    print(f"of {len(own)} questions, this checkout answers {len(ratios[0])}")
    header = ["", ""]
    if len(answers) > 1:
        print(f"the other answers {len(shared)} of those")
        header = ["other", "ratio"]
    print(ROW.format("÷ baseline", "this", *header, "").rstrip())
    columns = [[each[number] for number in shared] for each in ratios]
    statistics = {"median": median, "95th percentile": find_95th_percentile, "worst": max}
    for label, summarize in statistics.items():
        if shared:
            print(format_row(label, [summarize(column) for column in columns]))
    print("\nthe median of each kind")
    for kind in KINDS:
        if numbers := [number for number in shared if own[number].kind == kind]:
            medians = [median(each[number] for number in numbers) for each in ratios]
            print(format_row(kind, medians, f"of {len(numbers)}"))
    print("\nthe worst of this checkout")
    for number in sorted(ratios[0], key=ratios[0].__getitem__, reverse=True)[:NUM_WORST]:
        figures = [each[number] for each in ratios if number in each]
        print(format_row(f"{number} {own[number].kind}", figures, own[number].description))


def main() -> None:
    """Time the questions of a seed, or write them into a folder."""
    parser = build_parser(__doc__)
    parser.add_argument("numbers", nargs="*", type=int, metavar="INDEX", help="only these")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=200)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also time its code")
    parser.add_argument(
        "--keep", type=Path, metavar="FILE", help="store each time there, and go on from it"
    )
    parser.add_argument(
        "--write", type=Path, metavar="FOLDER", help="only write the plans, and print the commands"
    )
    options = parser.parse_args()
    numbers = options.numbers or range(options.count)
    if options.write:
        for number in numbers:
            question = draw_question(options.seed, number)
            folder = options.write / str(number)
            folder.mkdir(parents=True, exist_ok=True)
            save_plans(question, folder)
            print(f"cd {shlex.quote(str(folder))} && python {shlex.join(question.arguments)}")
        return
    checkouts = [ROOT, options.against.resolve()] if options.against else [ROOT]
    print_summary(collect_answers(options.seed, numbers, checkouts, options.keep))


if __name__ == "__main__":
    main()
