"""Sum the quantities that a report shows only through a maximum.

A step time hides the FLOP of a memory-bound kernel and the ops off the critical path. A memory peak
hides every other layer and rank.
"""

from rehearsal.simulator.memory.layer_memory import (
    activation_grad_bytes,
    get_layer_memory,
    weight_grad_bytes,
)
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.prediction.results.step_summary import summarize_step
from rehearsal.simulator.primitives.workload import iter_leaf_items

ITEM_FIELDS = ("flop", "bytes_accessed", "launches", "rows", "columns", "inner", "num_bytes")


def sum_hidden_quantities(result):
    """Return totals over the ops, kernels, layers and ranks of a result's simulated step."""
    job, timeline = result.known_from.longer
    plan, layers = job.resolved, dict.fromkeys(job.model.layers)
    operators = [operator for layer in layers for operator in layer.operators]
    items = [
        [count * getattr(item, name, 0) for name in ITEM_FIELDS]
        for sequence, _, num_ops in job.workload.iter_calls()
        for item, _, count in iter_leaf_items(sequence.items, sequence.phase, num_ops)
    ]
    spans = [(span.start, span.end, span.compute, span.communication) for span in timeline.spans]
    gradients = [
        (
            activation_grad_bytes(operator, plan.shard_spec, plan.parallelism.context_method),
            weight_grad_bytes(operator, plan.shard_spec),
        )
        for operator in operators
    ]
    ranks = range(plan.parallelism.pipeline)
    return {
        "spans": _sum_columns(spans),
        "items": _sum_columns(items),
        "kernel_classes": list(summarize_step(result).kernel_classes_s.values()),
        "layer_memory": _sum_columns(get_layer_memory(plan, layer) for layer in layers),
        "gradients": _sum_columns(gradients),
        "rank_peaks": [find_peak(job, ranks=(rank,)).breakdown.total for rank in ranks],
    }


def _sum_columns(rows):
    return [float(sum(filter(None, column))) for column in zip(*rows, strict=True)]
