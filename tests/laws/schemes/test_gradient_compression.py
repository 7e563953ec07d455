"""Gradient compression: message sizes, memory, and when it shortens the step."""

from math import ceil

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.findings import select
from tests.samples.small_plans import make_small_plan, profile_with_slowdown, random_plans

NUM_BIASES = 48 + 32  # of an MLP 64, 48, 32
NUM_PARAMS = 64 * 48 + 48 * 32 + NUM_BIASES
COMPRESSION_METHODS = ("fp16", "random-k", "power-sgd", "top-k", "sign", "one-bit")
PARAMETER_SERVER_COMPRESSION_METHODS = tuple(
    method for method in COMPRESSION_METHODS if method != "power-sgd"
)
SERVER_SCHEMES = ("asynchronous", "downpour", "stale-synchronous", "backup-workers")


def make_dp_plan(num_nodes, compression=None, link="ethernet-10", **sync_keys):
    """Build an MLP plan with one GPU per node."""
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [64, 48, 32]},
            "batch": {"global": 8 * num_nodes, "micro": 8},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"overlap": False}
            | ({"compression": compression} if compression else {})
            | sync_keys,
            "cluster": {"device": "v100-sxm2-16gb", "nodes": num_nodes, "network": {"link": link}},
        }
    )


def make_hierarchical_plan(nodes, devices, compression="sign", **sync_keys):
    """Build an MLP plan that compresses only between multi-GPU nodes."""
    sync_keys |= {"compression_between_nodes": True}
    changes = {"gpus_per_node": devices, "fabric": "nvlink-2"}
    return make_dp_plan(nodes, compression, **sync_keys).replace(
        {f"cluster.{key}": value for key, value in changes.items()}
        | {"batch.global": 8 * nodes * devices}
    )


def comm_totals(plan):
    """Return the bytes and call count of each collective, by pattern such as "all-reduce"."""
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    return {row.op: (row.bytes, row.count) for row in comm_rows}


@pytest.mark.parametrize("p", [2, 8, 64])
def test_message_sizes_match_each_compression_method(p):
    kept_fraction = 0.25
    assert comm_totals(make_dp_plan(p)) == {"all-reduce": (4 * NUM_PARAMS, 1)}
    assert comm_totals(make_dp_plan(p, "fp16")) == {"all-reduce": (2 * NUM_PARAMS, 1)}
    random_k = comm_totals(make_dp_plan(p, "random-k", compression_share=kept_fraction))
    assert random_k == {"all-reduce": (4 * kept_fraction * NUM_PARAMS, 1)}
    top_k = comm_totals(make_dp_plan(p, "top-k", compression_share=kept_fraction))
    assert top_k == {"all-gather": (p * 8 * kept_fraction * NUM_PARAMS, 1)}
    assert comm_totals(make_dp_plan(p, "sign")) == {"all-gather": (p * (NUM_PARAMS / 8 + 4), 1)}
    signs = (p * (ceil(NUM_PARAMS / p / 8) + 4), 1)  # whole bytes and a scale per rank
    assert comm_totals(make_dp_plan(p, "one-bit")) == {"all-to-all": signs, "all-gather": signs}


@pytest.mark.parametrize("rank", [1, 2, 4])
def test_power_sgd_sends_matrix_factors_and_uncompressed_vectors(rank):
    """Two all-reduces carry r (n + m) elements per matrix (Vogels et al., 2019)."""
    factors = rank * ((48 + 64) + (32 + 48))
    plan = make_dp_plan(4, "power-sgd", compression_rank=rank)
    assert comm_totals(plan) == {"all-reduce": (4 * (factors + NUM_BIASES), 3)}


def test_power_sgd_volume_matches_the_paper():
    """ResNet-18 on 16 GPUs sends 4, 8 and 14 MiB per epoch, or 1023 uncompressed.

    The paper has 10 classes and this model 1000, so 513 x 990 gradients or 990 factor columns are
    subtracted. An epoch of 50,000 samples takes 24.4 steps.
    """
    steps = 50_000 / (16 * 128)
    for rank, measured in ((None, 1023), (1, 4), (2, 8), (4, 14)):
        sync_keys = {"compression": "power-sgd", "compression_rank": rank} if rank else {}
        plan = make_dp_plan(16, **sync_keys).replace(
            {"model": {"name": "resnet18"}, "batch.micro": 8}
        )
        ((size, _),) = comm_totals(plan).values()
        size -= 4 * 990 * (rank + 1 if rank else 513)
        assert size * steps / 2**20 == pytest.approx(measured, rel=0.05, abs=0.5)


@given(random_plans(max_degree=2, max_microbatches=3), st.sampled_from(COMPRESSION_METHODS))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_compressed_step_time_is_equal_in_both_engines_and_with_every_rank_simulated(
    plan, compression
):
    changes = {"training.precision": "fp32", "synchronization.compression": compression}
    plan = plan.replace(changes)
    profile = profile_with_slowdown(plan)  # no overlap slowdown
    step_times = []
    for is_folded in (True, False):
        job = build_job(freeze_plan(plan, profile), is_folded=is_folded)
        step_times += [
            simulate_timeline(job, engine).step_time for engine in ("analytical", "event")
        ]
    assert step_times == pytest.approx([step_times[0]] * 4, rel=1e-9)


@pytest.mark.parametrize("compression", COMPRESSION_METHODS)
def test_error_feedback_buffers_count_as_gradient_memory(compression):
    uncompressed = simulate(make_dp_plan(4)).memory.gradients
    copies = {"fp16": 1, "one-bit": 2 + 1 / 4}.get(compression, 2)
    compressed = simulate(make_dp_plan(4, compression)).memory.gradients
    assert compressed == pytest.approx(copies * uncompressed)


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server"])
@pytest.mark.parametrize(
    "noise", [{"jitter": 0.1}, {"stragglers": [{"nodes": [0], "slowdown": 2}]}]
)
def test_slow_nodes_add_no_error_feedback_buffers(scheme, noise):
    plan = make_dp_plan(4, "sign", scheme=scheme)
    assert simulate(plan.replace(noise)).memory.total == simulate(plan).memory.total


@pytest.mark.parametrize("compression", COMPRESSION_METHODS)
def test_compression_shortens_the_step_only_on_slow_links(compression):
    """The compression kernels take time on any network."""
    bert_overrides = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 4}
    for bandwidth, is_faster in (("1 Gbit/s", True), ("100 TB/s", False)):
        changes = bert_overrides | {"cluster.network.bandwidth": bandwidth}
        uncompressed = simulate(make_dp_plan(4, link="infiniband-edr").replace(changes))
        compressed = make_dp_plan(4, compression, link="infiniband-edr").replace(changes)
        assert (simulate(compressed).step_time_s < uncompressed.step_time_s) == is_faster


def test_all_gather_volume_grows_with_replicas_but_all_reduce_does_not():
    for compression in COMPRESSION_METHODS:
        bytes_on_8, bytes_on_16 = (
            sum(size for size, _ in comm_totals(make_dp_plan(p, compression)).values())
            for p in (8, 16)
        )
        growth = {"top-k": 2, "sign": 2}.get(compression, 1)
        assert bytes_on_16 == pytest.approx(growth * bytes_on_8, rel=0.1)


@pytest.mark.parametrize("scheme", SERVER_SCHEMES)
def test_workers_push_compressed_gradients(scheme):
    changes = {"synchronization.overlap": None, "synchronization.scheme": scheme}
    for compression, size in (("sign", NUM_PARAMS / 8 + 4), ("fp16", 2 * NUM_PARAMS)):
        result = simulate(make_dp_plan(4, compression).replace(changes))
        rates = result.to_json()["run"]["by_worker"]
        steps, pushed = rates["steps_per_s"][0], rates["sent_bytes_per_s"][0]
        assert pushed / steps == pytest.approx(size, rel=1e-3)


@pytest.mark.parametrize("compression", [None, *PARAMETER_SERVER_COMPRESSION_METHODS])
def test_parameter_server_step_time_equals_backup_worker_scheme_with_no_backups(compression):
    bert_overrides = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 4}
    overrides = bert_overrides | {"synchronization.scheme": "parameter-server"}
    synchronous = simulate(make_dp_plan(4, compression).replace(overrides))
    overrides |= {"synchronization.scheme": "backup-workers"}
    backup_workers = simulate(make_dp_plan(4, compression).replace(overrides))
    assert synchronous.step_time_s == pytest.approx(backup_workers.step_time_s, rel=0.02)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("compression", PARAMETER_SERVER_COMPRESSION_METHODS)
def test_parameter_server_pushes_are_compressed_but_pulls_are_not(compression, overlap):
    sync_keys = {"scheme": "parameter-server", "bucket": "1 GB", "overlap": overlap}
    plan = make_dp_plan(4, compression, **sync_keys)
    num_selected = round(0.01 * NUM_PARAMS)
    sizes = {"fp16": 2 * NUM_PARAMS, "random-k": 4 * num_selected, "top-k": 8 * num_selected}
    pushed, pulled = (sizes.get(compression, NUM_PARAMS / 8 + 4), 1), (4 * NUM_PARAMS, 1)
    totals = comm_totals(plan)
    assert totals == {"push": pytest.approx(pushed), "pull": pulled}
    profile = profile_with_slowdown(plan)
    step_times = [
        simulate(plan, engine=engine, profile=profile).step_time_s
        for engine in ("analytical", "event")
    ]
    assert step_times[0] == pytest.approx(step_times[1], rel=1e-9)


@pytest.mark.parametrize("sum_on", ["host", "device"])
def test_node_compresses_its_gradient_sum_once_before_the_push(sum_on):
    """Gradients are uncompressed within a multi-GPU node."""
    sync_keys = {"scheme": "parameter-server", "sum_on": sum_on}
    changes = {"gpus_per_node": 4, "fabric": "nvlink-2"}
    bert_overrides = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 16}
    bert_overrides |= {f"cluster.{key}": value for key, value in changes.items()}
    uncompressed, compressed = (
        build_job(
            freeze_plan(make_dp_plan(4, method, **sync_keys).replace(bert_overrides))
        ).cost_model.servers
        for method in (None, "sign")
    )
    size = 2.0**30
    intra_node_times = [
        uncompressed.intra_node_time("push", size),
        compressed.intra_node_time("push", size / 32),
    ]
    memory_passes = compressed.compression_traffic if sum_on == "host" else 0
    compression_time = memory_passes * size / compressed.servers.profile.host.sum
    assert intra_node_times[1] == pytest.approx(intra_node_times[0] + compression_time, rel=1e-6)
    error_fraction = {"host": 0, "device": 1 / 4}[sum_on]
    grad_bytes = [
        simulate(make_dp_plan(4, method, **sync_keys).replace(bert_overrides)).memory.gradients
        for method in (None, "sign")
    ]
    assert grad_bytes[1] == pytest.approx((1 + error_fraction) * grad_bytes[0])


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server"])
def test_random_k_with_all_elements_sends_as_much_as_no_compression(scheme):
    uncompressed = make_dp_plan(4, scheme=scheme)
    assert comm_totals(
        make_dp_plan(4, "random-k", compression_share=1, scheme=scheme)
    ) == comm_totals(uncompressed)


@pytest.mark.parametrize("zero", [1, 2, 3])
def test_bf16_compression_halves_the_zero_reduce_scatter(zero):
    uncompressed, compressed = (
        make_dp_plan(4, method).replace({"parallelism.zero": zero}) for method in (None, "bf16")
    )
    size, count = comm_totals(uncompressed)["reduce-scatter"]
    assert comm_totals(compressed) == comm_totals(uncompressed) | {
        "reduce-scatter": (size / 2, count)
    }
    profile = profile_with_slowdown(compressed)
    step_times = [
        simulate_timeline(
            build_job(freeze_plan(compressed, profile), is_folded=is_folded), engine
        ).step_time
        for is_folded in (True, False)
        for engine in ("analytical", "event")
    ]
    assert step_times == pytest.approx([step_times[0]] * 4, rel=1e-9)


@pytest.mark.parametrize("compression", COMPRESSION_METHODS)
def test_zero_redundancy_optimizer_compresses_like_ddp(compression):
    """This is torch's ZeroRedundancyOptimizer with a DDP communication hook."""
    zero1_keys = {"parallelism.zero": 1, "training.framework": "torch"}
    ddp_plan = make_dp_plan(4, compression)
    totals = comm_totals(ddp_plan.replace(zero1_keys))
    del totals["broadcast"]
    assert totals == comm_totals(ddp_plan)


def test_inter_node_power_sgd_sends_low_rank_factors_of_each_gpus_row_shard():
    """Each GPU has a quarter of the rows of each matrix, and of the vectors."""
    plan = make_hierarchical_plan(8, 4, "power-sgd", compression_rank=2)
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    (inter_node_row,) = (row for row in comm_rows if row.axis == "replicate")
    factors = 2 * ((48 / 4 + 64) + (32 / 4 + 48))
    assert inter_node_row.bytes == pytest.approx(4 * 4 * (factors + NUM_BIASES / 4))


def test_compression_with_one_replica_sends_nothing_and_keeps_the_step_time():
    assert comm_totals(make_dp_plan(1, "sign")) == {}
    assert simulate(make_dp_plan(1, "sign")).step_time_s == simulate(make_dp_plan(1)).step_time_s


@settings(derandomize=True, deadline=None, max_examples=20)
@given(st.sampled_from(COMPRESSION_METHODS), st.booleans())
def test_breakdown_sums_to_the_step_time_with_compression(compression, overlap):
    plan = make_small_plan(data=4, precision="fp32", overlap=overlap, bucket="40 kB")
    result = simulate(plan.replace({"synchronization.compression": compression}))
    step_breakdown = result.breakdown
    assert step_breakdown.total == pytest.approx(result.step_time_s)
    assert step_breakdown.other_s == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize("compression", [*COMPRESSION_METHODS[:2], *COMPRESSION_METHODS[3:]])
def test_inter_node_compressed_bytes_equal_those_of_single_gpu_nodes(compression):
    plan = make_hierarchical_plan(8, 4, compression)
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    intra_node_bytes = {row.op: row.bytes for row in comm_rows if row.axis == "shard"}
    uncompressed_bytes = 8 * 4 * NUM_PARAMS  # in every node
    assert intra_node_bytes == {
        "reduce-scatter": uncompressed_bytes,
        "all-gather": uncompressed_bytes,
    }
    inter_node_bytes = sum(row.bytes for row in comm_rows if row.axis == "replicate")
    single_gpu_bytes = sum(size for size, _ in comm_totals(make_dp_plan(8, compression)).values())
    scales = 2 * 8 * 4 * 3  # of three more devices, in two messages
    padding = 2 * 8 * 4  # less than a byte for each chunk of each device
    assert inter_node_bytes == pytest.approx(single_gpu_bytes, abs=scales + padding)


@pytest.mark.parametrize("overlap", [False, True])
def test_inter_node_only_compression_keeps_the_step_time_with_one_gpu_per_node(overlap):
    hierarchical = make_hierarchical_plan(4, 1, overlap=overlap, bucket="10 kB")
    flat = hierarchical.replace({"synchronization.compression_between_nodes": None})
    assert simulate(hierarchical).step_time_s == pytest.approx(simulate(flat).step_time_s)


def test_inter_node_compression_on_one_node_changes_neither_bytes_nor_memory():
    single_node = make_hierarchical_plan(1, 4)
    names = ("compression", "compression_between_nodes")
    uncompressed = single_node.replace({f"synchronization.{name}": None for name in names})
    assert (
        comm_totals(single_node) == comm_totals(uncompressed) == {"all-reduce": (4 * NUM_PARAMS, 1)}
    )
    assert simulate(single_node).memory == simulate(uncompressed).memory


@pytest.mark.parametrize("compression", ["fp16", "one-bit"])
@pytest.mark.parametrize("overlap", [False, True])
def test_inter_node_compression_step_time_is_equal_in_both_engines(compression, overlap):
    plan = make_hierarchical_plan(2, 2, compression, overlap=overlap, bucket="10 kB")
    profile = profile_with_slowdown(plan)
    step_times = [
        simulate_timeline(
            build_job(freeze_plan(plan, profile), is_folded=is_folded), engine
        ).step_time
        for is_folded in (True, False)
        for engine in ("analytical", "event")
    ]
    assert step_times == pytest.approx([step_times[0]] * 4, rel=1e-9)


def test_compressing_only_between_nodes_exposes_less_communication_than_across_all_gpus():
    """The sign all-gather spans 8 nodes instead of 64 GPUs."""
    bert_overrides = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 64}
    bert_overrides["cluster.network.bandwidth"] = "1 Gbit/s"
    hierarchical = make_hierarchical_plan(8, 8).replace(bert_overrides)
    flat = hierarchical.replace({"synchronization.compression_between_nodes": None})
    step_times = [simulate(plan).breakdown.exposed_communication_s for plan in (hierarchical, flat)]
    assert step_times[1] == pytest.approx(63 / 7 * step_times[0], rel=0.02)


def test_one_bit_adam_with_warmup_sends_a_fifth_of_the_bytes():
    # 15 % of the steps are plain Adam's in 16 bits: 1 / (0.15 + 0.85 / 16) = 4.9.
    fp16_totals, one_bit_totals = (
        comm_totals(make_dp_plan(8, method)) for method in ("fp16", "one-bit")
    )
    fp16_bytes = 2 * fp16_totals["all-reduce"][0]  # reduce-scatter and all-gather
    one_bit_bytes = sum(size for size, _ in one_bit_totals.values())
    assert fp16_bytes / (0.15 * fp16_bytes + 0.85 * one_bit_bytes) == pytest.approx(4.9, rel=0.02)


@pytest.mark.parametrize("between_nodes", [False, True])
def test_one_bit_compression_pays_the_collective_latency_for_every_bucket(between_nodes):
    """A ring all-gather over p nodes takes p - 1 latencies, an all-to-all one."""
    nodes, latency = 8, 5e-3
    sync_keys = {"overlap": True, "algorithm": "ring"}
    plan = make_dp_plan(nodes, "one-bit", **sync_keys)
    if between_nodes:
        plan = make_hierarchical_plan(nodes, 2, "one-bit", **sync_keys)
    plan = plan.replace({"model": {"name": "bert-base"}, "cluster.network.latency": f"{latency} s"})
    result = simulate(plan)
    comm_rows = [row for row in result.messages[0] if row.kind.axis != "shard"]
    num_buckets, num_gathers = (
        sum(row.count for row in comm_rows if row.kind.op == op)
        for op in ("all-to-all", "all-gather")
    )
    assert num_gathers == num_buckets > 10
    assert result.step_time_s > num_buckets * nodes * latency


def make_lora_plan(compression, changes=None, **sync_keys):
    """Build GPT-2 with LoRA rank 16 on four nodes."""
    lora = {"model": {"name": "gpt2", "lora_rank": 16, "vocabulary": 50304}}
    return make_dp_plan(4, compression, **sync_keys).replace(lora | (changes or {}))


def test_power_sgd_with_lora_sends_factors_of_only_the_lora_targets():
    """Rank 1 sends n + 16 and 16 + m elements per adapted n x m matrix."""
    width, blocks = 768, 12
    sides = (1 + 3) + (1 + 1) + (1 + 4) + (4 + 1)
    num_elements = blocks * (sides * width + 4 * 2 * 16)
    assert comm_totals(make_lora_plan("power-sgd")) == {"all-reduce": (4 * num_elements, 2)}


@pytest.mark.parametrize("compression", [*COMPRESSION_METHODS, "bf16"])
@pytest.mark.parametrize("axis", ["data", "tensor", "pipeline"])
def test_every_compression_method_reduces_the_gradient_bytes_of_lora(compression, axis):
    changes = {f"parallelism.{axis}": 2, "parallelism.data": 2}
    changes = {} if axis == "data" else changes
    uncompressed, compressed = (
        simulate(make_lora_plan(method, changes, overlap=True)).ledger
        for method in (None, compression)
    )
    uncompressed_bytes, compressed_bytes = (
        sum(row.bytes for row in comm_rows if row.axis == "data")
        for comm_rows in (uncompressed, compressed)
    )
    assert 0 < compressed_bytes < uncompressed_bytes


@pytest.mark.parametrize(("latency", "epoch_time"), [(1, 82), (3, 161), (5, 220)])
def test_one_bit_adam_epoch_time_matches_bagua_measurements_at_each_latency(latency, epoch_time):
    """BaguaSys/tutorials at 45b5c9f2 times 115 steps of BERT-Large with QAdam.

    These measurements showed that buckets are exchanged one at a time.
    """
    changes = {
        "model": {"name": "bert-large"},
        "batch": {"global": 768, "micro": 6},
        "device_step": {"time": "521.7 ms"},
        "cluster.network.link": "ethernet-100",
        "cluster.network.latency": f"{latency} ms",
    }
    plan = make_hierarchical_plan(16, 8, "one-bit", overlap=True, algorithm="ring")
    step_time = simulate(plan.replace(changes), engine="analytical").step_time_s
    assert 115 * step_time == pytest.approx(epoch_time, rel=0.3)


def make_bert_plan(compression, **sync_keys):
    """Build BERT-Base under DDP on four nodes, whose links have a long latency."""
    changes = {"model": {"name": "bert-base"}, "training.library": "ddp"}
    changes |= {"cluster.network.latency": "1 ms", "cluster.network.bandwidth": "1 TB/s"}
    return make_dp_plan(4, compression, **sync_keys).replace(changes)


def test_power_sgd_hides_none_of_its_all_reduces_behind_the_backward_pass():
    """The hook synchronizes the device in every bucket, whereas a cast's all-reduce overlaps."""
    hook, cast = (simulate(make_bert_plan(each, overlap=True)) for each in ("power-sgd", "fp16"))
    num_calls, num_buckets = (comm_totals(each.plan)["all-reduce"][1] for each in (hook, cast))
    assert num_buckets > 10
    assert 2 * num_buckets < num_calls <= 3 * num_buckets  # a bucket may have no vectors
    for result, is_exposed in ((hook, True), (cast, False)):
        comm_time = sum(row.alone_s for row in result.messages[0])
        assert (result.breakdown.exposed_communication_s > 0.99 * comm_time) == is_exposed


@pytest.mark.parametrize("compression", ["power-sgd", "sign"])
def test_compression_adds_the_same_time_to_any_measured_step(compression):
    """A step on one GPU compresses nothing, so it says nothing about those kernels."""

    def added_time(changes):
        compressed, uncompressed = (
            simulate(make_bert_plan(each).replace(changes)) for each in (compression, None)
        )
        return compressed.step_time_s - uncompressed.step_time_s

    added = [added_time({"device_step": {"time": time}}) for time in ("0.5 s", "5 s")]
    assert added[0] == pytest.approx(added[1])
    assert added[0] == pytest.approx(added_time({}), rel=0.1)


def test_compression_of_all_gradients_at_once_needs_more_temporaries_than_by_bucket():
    """At its peak, the hook holds a clone of its input and the new error."""
    # The pending gradient of a tied head would count among the buffers.
    changes = {"model.sequence_length": 8, "model.tied_embeddings": False}
    whole, bucketed = (
        simulate(make_bert_plan("power-sgd", overlap=overlap).replace(changes))
        for overlap in (False, True)
    )
    grad_bytes = 4 * whole.plan.build_model().parameters
    assert whole.memory.working == pytest.approx(2 * grad_bytes, rel=0.01)
    assert 0 < bucketed.memory.buffers < grad_bytes / 2


@pytest.mark.parametrize("compression", COMPRESSION_METHODS)
def test_report_shows_compression_without_a_pytorch_hook_as_an_assumption(compression):
    assumed = select(simulate(make_dp_plan(4, compression)), "assumed")
    is_guess = any("PyTorch has no hook" in each.text for each in assumed if each.is_relevant)
    assert is_guess == (compression not in {"fp16", "power-sgd"})
