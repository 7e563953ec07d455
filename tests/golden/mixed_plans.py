"""Compute, read and write the figures of small plans on unequal nodes.

Predictions are stored with their choices, and searches with the estimates behind them. The format
is that of `small_plans.py`.
"""

from functools import cache, partial
from pathlib import Path

from rehearsal import search, simulate
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.mixed_report import (
    compare_with_fastest_type,
    list_split_findings,
)
from rehearsal.simulator.analyses.search.parallel_layout import get_layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.output.reporting.mixed_gpus import list_mixed_findings, list_type_rows
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.findings import describe
from tests.golden.small_plans import format_report, parse_reports
from tests.samples.mixed_plans import (
    A100,
    A100_40GB,
    BATCH_BY_TIME,
    H100,
    ONE_FAST,
    REPLICAS_ON_NODES,
    STAGES_BY_TIME,
    make_mixed,
)

REPORTS_FILE = Path(__file__).with_suffix(".txt")
PINNED_KEYS = (
    *("step_time_s", "fits", "mfu", "memory_peak_bytes", "memory_device", "layers_per_stage"),
    *("microbatches_per_replica", "interval_s", "breakdown", "gpu_types"),
)
ONE_SLOW = ((H100, 3), (A100_40GB, 1))
THREE_TYPES = ((A100_40GB, 1), (H100, 2), ("rtx-4090", 1))
SMALL_AND_FAST = (("rtx-4090", 1), ("a40", 1))
CROSSED = ((A100, 1), ("mi300x", 1))  # one has the slower GEMMs, the other the slower attention
PAIRS = {"gpus_per_node": 2}
BOTH = STAGES_BY_TIME | BATCH_BY_TIME
INTERLEAVED = {"schedule": "interleaved", "virtual_stages": 2}
SLOW_NODE = {"stragglers": [{"nodes": [1], "slowdown": 1.7}]}
HSDP = {"zero": 3, "shard": 2, "all_reduce_each": False}
LONG = {"sequence_length": 16384, "model.layers": 2, "batch.global": 2}
LOCAL_SGD = {"scheme": "local-sgd", "period": 4}
TIGHT = {"pipeline": 2, "batch.global": 8}
KEPT = ["tensor", "context", "micro", "recompute", "schedule", "zero"]

PREDICTED = {
    "data": (PAIRS, THREE_TYPES),
    "zero-1": (PAIRS | {"zero": 1} | SLOW_NODE, ONE_FAST),
    "fsdp": (PAIRS | {"zero": 3}, THREE_TYPES),
    "hsdp": (PAIRS | HSDP | BATCH_BY_TIME, THREE_TYPES),
    "hsdp-across-nodes": (PAIRS | HSDP | {"shard": 4}, ONE_FAST),
    "sharded-gradients": (
        {"gpus_per_node": 4, "zero": 2, "shard": 4, "tensor": 2, "all_reduce_each": False},
        ((H100, 2), ("rtx-4090", 2)),
    ),
    "zero-1-within-nodes": (PAIRS | {"zero": 1, "shard": 2}, ((A100, 1), ("rtx-4090", 2))),
    "hsdp-within-nodes": (PAIRS | HSDP, ((A100, 1), ("rtx-4090", 2))),
    "gathers-in-forward": (PAIRS | {"zero": 1, "overlap_gather": True} | BATCH_BY_TIME, ONE_SLOW),
    "compressed": ({"compression": "powersgd"} | BATCH_BY_TIME, ONE_SLOW),
    "tensor": (PAIRS | LONG | {"tensor": 4}, CROSSED),
    "context": (PAIRS | LONG | {"tensor": 2, "context": 2}, CROSSED),
    "overlapped-tensor": (
        PAIRS | {"tensor": 4, "parallelism.sequence": True, "async_tensor": True},
        CROSSED,
    ),
    "experts": (PAIRS | {"experts": 4, "top_k": 1, "expert": 4, "model.layers": 2}, ONE_FAST),
    "launch-bound": (PAIRS | {"tensor": 4, "sequence_length": 128} | SLOW_NODE, ONE_FAST),
    "pipeline": ({"pipeline": 2}, THREE_TYPES),
    "both-balances": ({"pipeline": 2, "model.layers": 16} | BOTH, ONE_SLOW),
    "both-by-replica": ({"pipeline": 2, "batch.global": 48} | BOTH, ((H100, 5), (A100, 3))),
    "interleaved": ({"pipeline": 2, "model.layers": 16} | INTERLEAVED | BOTH, ONE_FAST),
    "dualpipe": ({"pipeline": 4, "schedule": "dualpipe"} | STAGES_BY_TIME, ONE_FAST),
    "dualpipe-batch": (
        {"pipeline": 2, "schedule": "dualpipe"} | REPLICAS_ON_NODES | BATCH_BY_TIME,
        ONE_SLOW,
    ),
    "large-head": ({"pipeline": 4, "vocabulary": 64000} | STAGES_BY_TIME, THREE_TYPES),
    "mtp": ({"pipeline": 2, "mtp_layers": 1, "link": "ethernet-1"} | STAGES_BY_TIME, ONE_SLOW),
    "most-common-replicas": (
        {"pipeline": 2, "model.layers": 16, "batch.global": 96} | BOTH,
        ((H100, 4), (A100, 3), (H100, 1)),
    ),
    "gpipe-by-memory": (
        {"pipeline": 2, "schedule": "gpipe", "batch.global": 44} | BATCH_BY_TIME,
        (("rtx-4090", 1), ("a40", 3)),
    ),
    "automatic-micro": ({"batch.micro": None, "batch.global": 64} | BATCH_BY_TIME, ONE_FAST),
    **{
        f"tight-{layers}": (TIGHT | {"model.layers": layers} | STAGES_BY_TIME, SMALL_AND_FAST)
        for layers in (24, 26, 28, 32, 44, 48)
    },
    **{
        f"tight-beside-slow-{layers}": (
            TIGHT | {"model.layers": layers} | SLOW_NODE | STAGES_BY_TIME,
            (("rtx-4090", 1), ("rtx-3090", 1)),
        )
        for layers in (16, 22, 26)
    },
    "tight-large-layers": (
        TIGHT | {"hidden": 4096, "model.layers": 12} | STAGES_BY_TIME,
        SMALL_AND_FAST,
    ),
    **{
        f"tight-on-{link}-{layers}": (
            PAIRS | TIGHT | {"model.layers": layers, "link": link} | STAGES_BY_TIME,
            (("rtx-4090", 1), ("rtx-3090", 1)),
        )
        for link in ("ethernet-1", "infiniband-hdr")
        for layers in (20, 24, 26)
    },
    "measured-step": ({"device_step.time": "1 s", "batch.global": 4}, THREE_TYPES),
    "measured-stages": (
        {"pipeline": 4, "stage_times.forward": "10 ms", "stage_times.backward_input": "9 ms"}
        | {"stage_times.backward_weight": "8 ms", "stage_times.transfer": "1 ms"},
        ONE_FAST,
    ),
    "servers": (PAIRS | {"scheme": "parameter-server"}, THREE_TYPES),
    "offload": (PAIRS | {"zero": 1, "training.offload": True}, THREE_TYPES),
    "ring": (PAIRS | {"topology": "ring", "batch.global": 8}, THREE_TYPES),
    "jitter": ({"jitter": 0.1, "pipeline": 2}, ONE_FAST),
    "diloco": (PAIRS | {"scheme": "diloco", "period": 4, "workers": 4}, THREE_TYPES),
    "pipelined-servers": (
        {"scheme": "parameter-server", "pipeline": 2, "stages": [6, 2]},
        ONE_FAST,
    ),
    "tensor-workers": (LOCAL_SGD | PAIRS | {"tensor": 2}, THREE_TYPES),
    "workers-on-two-types": (LOCAL_SGD | PAIRS | {"tensor": 4, "workers": 2}, THREE_TYPES),
    "routed-tensor": (PAIRS | {"tensor": 4, "topology": "star", "batch.global": 4}, THREE_TYPES),
    "mixed-workers": (LOCAL_SGD | {"workers": 2, "pipeline": 2} | STAGES_BY_TIME, ONE_FAST),
    "asynchronous": ({"scheme": "asynchronous", "model.layers": 2}, THREE_TYPES),
}
ESTIMATED = {
    "data": (PAIRS, THREE_TYPES),
    "slow-node": (PAIRS | {"tensor": 4} | SLOW_NODE, THREE_TYPES),
    "batch": (PAIRS | {"batch.global": 64} | BATCH_BY_TIME, THREE_TYPES),
    "stages": ({"pipeline": 4, "model.layers": 16} | STAGES_BY_TIME, THREE_TYPES),
    "large-head": ({"pipeline": 2, "vocabulary": 64000}, ONE_SLOW),
    "pipelines": ({"pipeline": 2} | REPLICAS_ON_NODES | BATCH_BY_TIME, THREE_TYPES),
    "interleaved": ({"pipeline": 2, "model.layers": 16} | INTERLEAVED | BOTH, ONE_FAST),
    **{
        f"shares-{name}-{size}": (
            {"pipeline": 4, "batch.global": size, "micro": 2}
            | changes
            | REPLICAS_ON_NODES
            | BATCH_BY_TIME,
            ((H100, 8), (A100, 4), ("rtx-3090", 4), ("rtx-4090", 4)),
        )
        for name, changes in (("1f1b", {}), ("interleaved", INTERLEAVED))
        for size in (48, 104, 136, 264)
    },
    "slow-tensor-group": (PAIRS | {"tensor": 2} | SLOW_NODE, ONE_FAST),
    "uneven-cells": (PAIRS | {"tensor": 2, "context": 2, "pipeline": 2}, THREE_TYPES),
    "even-batch-of-pipelines": ({"pipeline": 2}, ((H100, 1), (A100, 2), (H100, 1))),
    "few-blocks": ({"pipeline": 4, "model.layers": 4}, THREE_TYPES),
    "refitted": (TIGHT | {"pipeline": 4, "model.layers": 60}, (("rtx-4090", 2), ("a40", 2))),
    "equal-memory": (TIGHT | {"model.layers": 26}, (("rtx-4090", 1), ("rtx-3090", 1))),
    "dualpipe": ({"pipeline": 4, "schedule": "dualpipe"}, ONE_FAST),
    "launch-bound": ({"pipeline": 2, "sequence_length": 128} | SLOW_NODE, ONE_FAST),
    "equal-speed": (TIGHT | {"model.layers": 56}, ((H100, 1), ("h100-sxm5-96gb", 1))),
    "tight": (TIGHT | {"model.layers": 32}, SMALL_AND_FAST),
    "too-tight": (TIGHT | {"model.layers": 64}, SMALL_AND_FAST),
}
SEARCHED = {
    "replicas": ({"batch.global": 96, "run.steps": 1000}, ((H100, 1), (A100, 2))),
    "stages": ({"library": "megatron-lm", "model.layers": 16}, ONE_SLOW),
    "slow-network": ({"link": "ethernet-1"}, ((A100, 1), (H100, 1))),
    "too-large-alone": (TIGHT | {"model.layers": 32}, SMALL_AND_FAST),
}


def report_prediction(plan):
    result = simulate(plan)
    report = {key: value for key, value in result.to_json().items() if key in PINNED_KEYS}
    rows = [*(text for _, text in list_type_rows(result)), *describe(list_mixed_findings(result))]
    return [*format_report(report), *(f"row: {text}" for text in rows)]


def report_estimate(plan):
    nodes = plan.cluster.nodes
    options = {"objective": "time", "pinned": frozenset(), "margin": 0.05, "limits": {}}
    request = SearchRequest(resolved=resolve_plan(plan), nodes=(nodes,), **options)
    estimator = build_estimator(SearchSpace(request, nodes))
    layout = get_layout(plan)
    estimate = estimator(layout)
    ideal = estimator.estimate_ideal_pipeline(layout)
    fitted = estimator.fit_stages(layout)
    report = {
        "time": float(estimate.time),
        "utilization": float(estimate.memory / request.capacity),
        "time_bound": float(estimator.bound_time(layout)),
        "activation_bound": float(estimator.bound_activations(layout)),
        "ideal": [float(ideal.time), float(estimator.peak_memory(layout, ideal))],
        "partitions": [each.stages or "even" for each in estimator.iter_stage_partitions(layout)],
        "fitted": fitted and fitted.stages,
    }
    return format_report(report)


def report_search(plan):
    result = search(plan, keep=KEPT, fresh=True)
    report = result.to_json()
    table = [line for line in result.text().splitlines() if line.startswith(("1 ", "2 ", "3 "))]
    return [
        *format_report({"winner": report["plans"][0]["set"], "alone": report["fastest_type"]}),
        *(f"row: {' '.join(line.split())}" for line in table),
        f"split: {'; '.join(describe(list_split_findings(result.ranked[0]))) or '-'}",
        f"verdict: {describe([compare_with_fastest_type(result)])[0]}",
    ]


def _report(report_plan, changes, groups):
    return report_plan(make_mixed(changes, groups))


REPORTERS = {
    f"{kind} {name}": partial(_report, report_plan, *case)
    for kind, report_plan, cases in (
        ("prediction", report_prediction, PREDICTED),
        ("estimate", report_estimate, ESTIMATED),
        ("search", report_search, SEARCHED),
    )
    for name, case in cases.items()
}


@cache
def load_mixed_reports():
    return parse_reports(REPORTS_FILE.read_text("utf-8"))


def write_mixed_reports():
    """Rewrite `mixed_plans.txt` with the current figures."""
    blocks = ["\n".join([f"[{name}]", *report()]) for name, report in REPORTERS.items()]
    REPORTS_FILE.write_text("\n\n".join(blocks) + "\n", "utf-8")
