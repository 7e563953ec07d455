"""Krizhevsky's model-parallel dense layers: message sizes, memory and step time.

There are d replicas and m micro-batches of b samples. The dense layers have the widths w0 (their
input), w1, ..., wn (the logits).
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.lowering.data_parallel.model_parallel_dense import build_dense_chunks
from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job

DTYPE_BYTES = 4  # fp32
WIDTHS = (48, 96, 64, 32, 16)
SHARDED_WIDTHS = WIDTHS[1:]  # the first matrix is replicated, the others are sharded
SCHEMES = ["all-at-once", "in-turn", "in-slices"]


def make_plan(scheme="in-turn", data=4, micro=8, microbatches=1, **rule):
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": list(WIDTHS)},
            "batch": {"global": data * micro * microbatches, "micro": micro},
            "parallelism": {
                "data": data,
                "layers": [
                    {"match": "fc*", "split": "samples"}
                    if scheme is None
                    else {"match": "fc[234]", "split": "neurons", "scheme": scheme, **rule}
                ],
            },
            "training": {"precision": "fp32", "optimizer": "momentum"},
            "cluster": {"device": "k20", "gpus_per_node": data, "fabric": "pcie-2-x16"},
        }
    )


def comm_totals(plan):
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    return {row.op: (row.bytes, row.count) for row in comm_rows}


@pytest.mark.parametrize("updates", ["once", "each-portion"])
@pytest.mark.parametrize(("data", "micro", "m"), [(4, 8, 1), (2, 6, 3), (8, 16, 2)])
def test_in_turn_scheme_broadcasts_each_replicas_samples(data, micro, m, updates):
    """Scheme (b) has d chunks, each with the b samples of one replica.

    A chunk broadcasts b w0 elements and reduces as many gradients. Replicas all-gather the input of
    every later GEMM, b (w1 + ... + w(n-1)) elements, and the b wn logits. They reduce-scatter the
    gradients of these inputs. Only the first matrix and its bias are replicated and all-reduced.
    """
    totals = comm_totals(make_plan("in-turn", data, micro, m, updates=updates))
    input_width, *hidden_widths, logits = SHARDED_WIDTHS
    num_chunks, bytes_per_neuron = m * data, DTYPE_BYTES * micro
    assert totals["broadcast"] == (num_chunks * bytes_per_neuron * input_width, num_chunks)
    assert totals["reduce"] == (num_chunks * bytes_per_neuron * input_width, num_chunks)
    gathered = num_chunks * bytes_per_neuron * (sum(hidden_widths) + logits)
    assert totals["all-gather"] == (gathered, num_chunks * (len(hidden_widths) + 1))
    scattered = num_chunks * bytes_per_neuron * sum(hidden_widths)
    assert totals["reduce-scatter"] == (scattered, num_chunks * len(hidden_widths))
    replicated = WIDTHS[0] * WIDTHS[1] + WIDTHS[1]
    assert totals["all-reduce"] == (DTYPE_BYTES * replicated, 1)


def test_all_at_once_scheme_has_one_chunk_of_all_samples():
    """Scheme (a) all-gathers each activation once, for all d b samples."""
    data, micro, m = 4, 8, 3
    totals = comm_totals(make_plan("all-at-once", data, micro, m))
    input_width, *hidden_widths, logits = SHARDED_WIDTHS
    bytes_per_neuron = DTYPE_BYTES * micro * data
    num_gathers = 1 + len(hidden_widths) + 1
    assert totals["all-gather"] == (
        m * bytes_per_neuron * (input_width + sum(hidden_widths) + logits),
        m * num_gathers,
    )
    assert totals["reduce-scatter"] == (
        m * bytes_per_neuron * (input_width + sum(hidden_widths)),
        m * (1 + len(hidden_widths)),
    )
    assert "broadcast" not in totals


def test_in_slices_scheme_gathers_a_slice_from_each_replica():
    """Scheme (c) is like (b), but all-gathers b / d samples from each replica."""
    in_turn, in_slices = comm_totals(make_plan("in-turn")), comm_totals(make_plan("in-slices"))
    broadcast_totals = in_turn["broadcast"]
    assert in_slices["all-gather"] == tuple(
        a + b for a, b in zip(in_turn["all-gather"], broadcast_totals, strict=True)
    )
    assert in_slices["reduce-scatter"] == tuple(
        a + b for a, b in zip(in_turn["reduce-scatter"], in_turn["reduce"], strict=True)
    )


def test_all_three_activation_exchange_schemes_send_the_same_total_bytes():
    bytes_by_scheme = {
        scheme: sum(size for size, _ in comm_totals(make_plan(scheme)).values())
        for scheme in SCHEMES
    }
    assert len(set(bytes_by_scheme.values())) == 1


def test_dense_shards_add_up_to_the_unsharded_parameters():
    plan = make_plan("in-turn", data=4)
    model = plan.build_model()
    dense_chunks = build_dense_chunks(freeze_plan(plan))
    dense = model.layers[1:]
    assert dense_chunks.num_chunks * 4 * dense_chunks.num_params == 4 * sum(
        layer.parameters for layer in dense
    )
    assert dense_chunks.layers == dense


@pytest.mark.parametrize("scheme", SCHEMES)
def test_each_replica_holds_a_shard_of_the_dense_weights(scheme):
    plan = make_plan(scheme, data=4)
    model = plan.build_model()
    replicated_params, *sharded_params = (layer.parameters for layer in model.layers)
    memory_breakdown, _ = peak_breakdown_and_rank(build_job(freeze_plan(plan)))
    assert memory_breakdown.weights == DTYPE_BYTES * (replicated_params + sum(sharded_params) / 4)


def test_all_at_once_scheme_needs_the_most_activation_memory():
    activation_bytes = {
        scheme: build_dense_chunks(freeze_plan(make_plan(scheme))).activation_bytes
        for scheme in SCHEMES
    }
    assert (
        activation_bytes["in-turn"]
        == activation_bytes["in-slices"]
        < activation_bytes["all-at-once"]
    )


def test_all_at_once_peak_holds_own_inputs_and_the_dense_activations_of_all_replicas():
    job = build_job(freeze_plan(make_plan("all-at-once", data=4, micro=8)))
    memory_breakdown, _ = peak_breakdown_and_rank(job)
    assert memory_breakdown.activations == DTYPE_BYTES * 8 * (WIDTHS[0] + 4 * sum(SHARDED_WIDTHS))


def test_updating_dense_weights_after_every_chunk_adds_optimizer_time():
    gpu_times = {}
    for updates in ("once", "each-portion"):
        job = build_job(freeze_plan(make_plan("in-turn", data=4, updates=updates)))
        graph = build_op_graph(job.workload, job.timings)
        gpu_times[updates] = sum(
            busy * len(ranks) for busy, ranks in zip(graph.device_time, graph.ranks, strict=True)
        )
        dense_chunks = job.stages[0].dense_chunks
    # An fp32 momentum step accesses 24 bytes per weight; 4 chunks add 3 such steps.
    memory_bandwidth = job.profile.memory_efficiency * job.cluster.device.memory_bandwidth
    extra_memory_time = 3 * 24 * dense_chunks.num_params / memory_bandwidth
    launch_time = (dense_chunks.num_chunks) * job.profile.kernel_time
    assert gpu_times["each-portion"] - gpu_times["once"] == pytest.approx(
        extra_memory_time + launch_time
    )


@given(
    scheme=st.sampled_from(SCHEMES),
    data=st.sampled_from([1, 2, 4, 8]),
    microbatches=st.integers(1, 3),
    is_node=st.booleans(),
)
@settings(derandomize=True, deadline=None, max_examples=25)
def test_step_time_is_equal_in_both_engines_and_with_every_rank_simulated(
    scheme, data, microbatches, is_node
):
    plan = make_plan(scheme, data, 8, microbatches)
    if is_node and data > 1:
        node = {"topology": "pcie-dual-root", "switches": 2}
        plan = plan.replace({"cluster.node": node})
    step_times = []
    for is_folded in (True, False):
        job = build_job(freeze_plan(plan), is_folded=is_folded)
        graph = build_op_graph(job.workload, job.timings)
        step_times += [max(compute_longest_path(graph).end), max(simulate_events(graph).end)]
    assert step_times == pytest.approx([step_times[0]] * 4, rel=1e-9)


def test_simulating_every_rank_gives_the_same_dense_layer_message_bytes():
    plan = make_plan("in-slices", microbatches=2)
    dims = plan.parallelism.parallel_dims
    folded = build_job(freeze_plan(plan)).workload
    assert build_comm_table(unfold_workload(folded, dims), dims) == build_comm_table(folded, dims)


def test_next_chunk_of_activations_arrives_while_the_current_one_computes():
    job = build_job(freeze_plan(make_plan("in-turn", data=4)))
    graph = build_op_graph(job.workload, job.timings)
    times = compute_longest_path(graph)
    spans = {
        op.name: (ready, end)
        for op, ready, end in zip(job.workload.ops, times.ready, times.end, strict=True)
    }
    for chunk_index in range(3):
        computed, arrival = (
            spans[f"dense-layer chunk {chunk_index} of 0F0"],
            spans[f"arrival of dense-layer chunk {chunk_index + 1} of 0F0"],
        )
        assert arrival[0] < computed[1]
        assert arrival[1] < spans[f"gradients of dense-layer chunk {chunk_index} of 0F0"][1]


def test_recompute_rule_applies_only_to_the_matching_layers():
    """Only the matching blocks repeat their forward pass."""
    base_plan = make_plan("in-turn").replace({"parallelism.layers": None})
    rule = [{"match": "fc[12]", "recompute": "full"}]
    partial_plan = base_plan.replace({"parallelism.layers": rule})
    full_plan = base_plan.replace({"parallelism.recompute": "full"})
    backward_lengths = [
        [
            len(passes.backward)
            for passes, _ in build_job(freeze_plan(variant)).stages[0].layer_passes
        ]
        for variant in (base_plan, partial_plan, full_plan)
    ]
    assert backward_lengths[1] == backward_lengths[2][:2] + backward_lengths[0][2:]
    assert backward_lengths[1] != backward_lengths[0]
