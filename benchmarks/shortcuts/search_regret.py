"""Measure how much slower the predicted-best published parallel configuration really is.

Published tables contain groups of plans that differ only in their parallel layout. In each group,
the measured time of the predicted-fastest plan is compared with the best measured time.

    python -m benchmarks.shortcuts.search_regret [calibration/published/vtrain-a100-multi.toml]

Some tables simplify the intra-node topology. `NODE_OVERRIDES` describes it as a user of that
machine would.

Limits: a real search also tries unmeasured layouts. Fitted rows are included.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from benchmarks import ROOT, build_parser
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan

PUBLISHED_DIR = ROOT / "calibration" / "published"
MIN_GROUP_SIZE = 3
VARYING_KEYS = {*LAYOUT_KEYS.values(), "parallelism.sequence", "parallelism.shard"}
VARYING_KEYS |= {"parallelism.overlap_tensor", "parallelism.stages"}
VARYING_KEYS -= {LAYOUT_KEYS["nodes"]}
# DLPerf's log shows zero, one or two NVLinks between the GPUs of a node. Its plans assume a switch,
# which makes TP pairs look 20 % too fast. For multi-node runs, the source does not say where the
# NICs attach.
NODE_OVERRIDES = {
    "dlperf-gpt-v100": {
        "cluster.node.topology": "hybrid-cube-mesh",
        "cluster.node.pcie": "pcie-3-x16",
    }
}
# Rows that their own source contradicts (see the table's notes), regardless of the prediction. Here
# 1568 samples take as long as 2048 with the same plan.
SUSPECT_ROWS = {("bigscience-a100", "line 775")}
# Larger is better.
THROUGHPUT_QUANTITIES = ("samples_per_s", "tokens_per_s", "tokens_per_s_per_device", "mfu")


def main() -> None:
    """Print how much slower the predicted-best plan is than the best, per file and overall."""
    parser = build_parser(__doc__)
    parser.add_argument("files", nargs="*", default=[str(PUBLISHED_DIR)])
    all_regrets: list[float] = []
    for file in read_score_files(parser.parse_args().files):
        if file.composed:  # nobody measured which of its plans is the fastest
            continue
        regrets = [compute_regret(group) for group in iter_layout_groups(file)]
        if regrets:
            all_regrets += regrets
            name = Path(file.path).stem
            print(f"{name:<28} {format_regrets(regrets)}", flush=True)
    if all_regrets:
        print(f"{'all':<28} {format_regrets(all_regrets)}")


def format_regrets(regrets: list[float]) -> str:
    """Format the number of groups and the mean and worst regret."""
    return f"{len(regrets):>3} groups, mean {mean(regrets):.1%}, worst {max(regrets):.1%}"


def iter_layout_groups(file: ScoreFile) -> Iterator[list[tuple[float, Plan]]]:
    """Yield groups of (measured cost, plan) that differ only in parallelism settings."""
    groups_by_config: dict[str, list[tuple[float, Plan]]] = defaultdict(list)
    stem = Path(file.path).stem
    for row in file.rows:
        cost = measured_cost(row)
        if cost is None or (stem, row.id) in SUSPECT_ROWS:
            continue
        try:
            plan = build_row_plan(file, row)
        except RehearsalError:
            continue
        if isinstance(plan, Plan) and not plan.simulates_workers:
            if plan.cluster.nodes == 1 < plan.cluster.gpus_per_node:
                plan = plan.replace(NODE_OVERRIDES.get(stem, {}))
            non_layout_keys = {k: v for k, v in row.overrides.items() if k not in VARYING_KEYS}
            groups_by_config[repr(sorted(non_layout_keys.items()))].append((cost, plan))
    for group in groups_by_config.values():
        if len({plan.content_hash for _, plan in group}) >= MIN_GROUP_SIZE:
            yield group


def measured_cost(row: ScoreRow) -> float | None:
    """Return a row's step time or inverse throughput, or None if it has neither."""
    if "step_time_s" in row.measured:
        return row.measured["step_time_s"]
    rates = (row.measured[name] for name in THROUGHPUT_QUANTITIES if name in row.measured)
    rate = next(rates, None)
    return 1 / rate if rate else None


def compute_regret(group: list[tuple[float, Plan]]) -> float:
    """Return how much slower the predicted-fastest plan is than the fastest."""
    results = [simulate(plan, engine="analytical") for _, plan in group]
    # A search never recommends a layout that is close to OOM.
    sort_keys = [(result.fits != "yes", result.step_time_s) for result in results]
    chosen = min(range(len(group)), key=sort_keys.__getitem__)
    return group[chosen][0] / min(cost for cost, _ in group) - 1


if __name__ == "__main__":
    main()
