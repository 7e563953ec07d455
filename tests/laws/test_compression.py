"""Compressed gradients: bytes by hand, both engines, and when compressing pays."""

from math import ceil

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.results.metrics import ledger
from rehearsal.simulator.prediction.results.of_step import run
from rehearsal.simulator.prediction.step.job import prepare
from tests.laws.small_plans import plan, plans, slowed_profile

BIASES = 48 + 32  # of an MLP 64, 48, 32
NUMBERS = 64 * 48 + 48 * 32 + BIASES
METHODS = ("fp16", "random-k", "power-sgd", "top-k", "sign", "one-bit")
OF_SERVERS = tuple(method for method in METHODS if method != "power-sgd")
SERVED = ("asynchronous", "downpour", "stale-synchronous", "backup-workers")


def replicas(count, compression=None, link="ethernet-10", **keys):
    """An MLP on some nodes with a device each."""
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [64, 48, 32]},
            "batch": {"global": 8 * count, "micro": 8},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"overlap": False}
            | ({"compression": compression} if compression else {})
            | keys,
            "cluster": {"device": "v100-sxm2-16gb", "nodes": count, "network": {"link": link}},
        }
    )


def of_nodes(nodes, devices, compression="sign", **keys):
    """The same on nodes of several devices, which alone exchange small gradients."""
    keys |= {"compression_between_nodes": True}
    changes = {"devices_per_node": devices, "fabric": "nvlink-2"}
    return replicas(nodes, compression, **keys).replace(
        {f"cluster.{key}": value for key, value in changes.items()}
        | {"batch.global": 8 * nodes * devices}
    )


def sent(given_plan):
    """The ledger as {pattern: (bytes, count)}."""
    rows = ledger(prepare(given_plan).workload, given_plan.parallelism.degrees)
    return {row.op: (row.bytes, row.count) for row in rows}


@pytest.mark.parametrize("p", [2, 8, 64])
def test_bytes_are_those_of_the_algorithms(p):
    share = 0.25
    assert sent(replicas(p)) == {"all-reduce": (4 * NUMBERS, 1)}
    assert sent(replicas(p, "fp16")) == {"all-reduce": (2 * NUMBERS, 1)}
    kept = sent(replicas(p, "random-k", compression_share=share))
    assert kept == {"all-reduce": (4 * share * NUMBERS, 1)}
    largest = sent(replicas(p, "top-k", compression_share=share))
    assert largest == {"all-gather": (p * 8 * share * NUMBERS, 1)}
    assert sent(replicas(p, "sign")) == {"all-gather": (p * (NUMBERS / 8 + 4), 1)}
    signs = (p * (ceil(NUMBERS / p / 8) + 4), 1)  # whole bytes and a scale per rank
    assert sent(replicas(p, "one-bit")) == {"all-to-all": signs, "all-gather": signs}


@pytest.mark.parametrize("rank", [1, 2, 4])
def test_power_sgd_sends_factors_of_matrices_and_whole_vectors(rank):
    """r (n + m) numbers a matrix, in two sums; biases apart: Vogels et al., 2019."""
    factors = rank * ((48 + 64) + (32 + 48))
    given_plan = replicas(4, "power-sgd", compression_rank=rank)
    assert sent(given_plan) == {"all-reduce": (4 * (factors + BIASES), 3)}


def test_power_sgd_sends_what_its_authors_counted():
    """ResNet-18 on 16 devices: 4, 8 and 14 MiB an epoch, whole gradients 1023.

    Their last layer has 10 classes, ours 1000: the 513 x 990 numbers between are taken
    off here, and 990 columns of the factors. 24.4 steps are an epoch of 50,000.
    """
    steps = 50_000 / (16 * 128)
    for rank, measured in ((None, 1023), (1, 4), (2, 8), (4, 14)):
        keys = {"compression": "power-sgd", "compression_rank": rank} if rank else {}
        given_plan = replicas(16, **keys).replace({"model": {"name": "resnet18"}, "batch.micro": 8})
        ((size, _),) = sent(given_plan).values()
        size -= 4 * 990 * (rank + 1 if rank else 513)
        assert size * steps / 2**20 == pytest.approx(measured, rel=0.05, abs=0.5)


@given(plans(max_degree=2, max_microbatches=3), st.sampled_from(METHODS))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_engines_and_folding_agree(small, compression):
    changes = {"training.precision": "fp32", "synchronization.compression": compression}
    small = small.replace(changes)
    profile = slowed_profile(small)  # with kernels that no message slows
    answers = []
    for is_folded in (True, False):
        job = prepare(small, is_folded=is_folded, profile=profile)
        answers += [run(job, engine).step_time for engine in ("analytical", "event")]
    assert answers == pytest.approx([answers[0]] * 4, rel=1e-9)


@pytest.mark.parametrize("compression", METHODS)
def test_what_is_left_out_is_kept_in_memory(compression):
    whole = simulate(replicas(4)).memory.gradients
    copies = {"fp16": 1, "one-bit": 2 + 1 / 4}.get(compression, 2)
    own = simulate(replicas(4, compression)).memory.gradients
    assert own == pytest.approx(copies * whole)


@pytest.mark.parametrize("compression", METHODS)
def test_compressing_pays_on_slow_links_only(compression):
    """Its kernels are a floor that no network takes away."""
    large = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 4}
    for bandwidth, pays in (("1 Gbit/s", True), ("100 TB/s", False)):
        changes = large | {"cluster.network.bandwidth": bandwidth}
        whole = simulate(replicas(4, link="infiniband-edr").replace(changes))
        small = replicas(4, compression, link="infiniband-edr").replace(changes)
        assert (simulate(small).step_time_s < whole.step_time_s) == pays


def test_gathers_grow_with_replicas_and_sums_do_not():
    for compression in METHODS:
        few, many = (
            sum(size for size, _ in sent(replicas(p, compression)).values()) for p in (8, 16)
        )
        grown = {"top-k": 2, "sign": 2}.get(compression, 1)
        assert many == pytest.approx(grown * few, rel=0.1)


@pytest.mark.parametrize("scheme", SERVED)
def test_workers_push_compressed_gradients(scheme):
    changes = {"synchronization.overlap": None, "synchronization.scheme": scheme}
    for compression, size in (("sign", NUMBERS / 8 + 4), ("fp16", 2 * NUMBERS)):
        result = simulate(replicas(4, compression).replace(changes))
        rates = result.to_json()["run"]["by_worker"]
        steps, pushed = rates["steps_per_s"][0], rates["sent_bytes_per_s"][0]
        assert pushed / steps == pytest.approx(size, rel=1e-3)


@pytest.mark.parametrize("compression", [None, *OF_SERVERS])
def test_servers_of_a_step_take_as_long_as_those_of_a_run(compression):
    """Backup workers without backups: their servers add each gradient as it comes."""
    large = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 4}
    keys = large | {"synchronization.scheme": "parameter-server"}
    step = simulate(replicas(4, compression).replace(keys))
    keys |= {"synchronization.scheme": "backup-workers", "synchronization.overlap": None}
    run_ = simulate(replicas(4, compression).replace(keys))
    assert step.step_time_s == pytest.approx(run_.step_time_s, rel=0.02)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("compression", OF_SERVERS)
def test_servers_get_little_and_give_all(compression, overlap):
    keys = {"scheme": "parameter-server", "bucket": "1 GB", "overlap": overlap}
    given_plan = replicas(4, compression, **keys)
    kept = round(0.01 * NUMBERS)
    sizes = {"fp16": 2 * NUMBERS, "random-k": 4 * kept, "top-k": 8 * kept}
    pushed, pulled = (sizes.get(compression, NUMBERS / 8 + 4), 1), (4 * NUMBERS, 1)
    found = sent(given_plan)
    assert found == {"push": pytest.approx(pushed), "pull": pulled}
    profile = slowed_profile(given_plan)
    times = [
        simulate(given_plan, engine=engine, profile=profile).step_time_s
        for engine in ("analytical", "event")
    ]
    assert times[0] == pytest.approx(times[1], rel=1e-9)


@pytest.mark.parametrize("place", ["host", "device"])
def test_a_node_with_servers_compresses_its_sum_once(place):
    """Inside nodes of several devices gradients are whole."""
    keys = {"scheme": "parameter-server", "sum_on": place}
    changes = {"devices_per_node": 4, "fabric": "nvlink-2"}
    large = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 16}
    large |= {f"cluster.{key}": value for key, value in changes.items()}
    whole, small = (
        prepare(replicas(4, method, **keys).replace(large)).pricer.servers
        for method in (None, "sign")
    )
    size = 2.0**30
    inside = [whole.time_in_nodes("push", size), small.time_in_nodes("push", size / 32)]
    passes = small.compressing if place == "host" else 0
    added = passes * size / small.profile.host.sum
    assert inside[1] == pytest.approx(inside[0] + added, rel=1e-6)
    share = {"host": 0, "device": 1 / 4}[place]
    errors = [
        simulate(replicas(4, method, **keys).replace(large)).memory.gradients
        for method in (None, "sign")
    ]
    assert errors[1] == pytest.approx((1 + share) * errors[0])


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server"])
def test_a_compression_that_leaves_nothing_out_sends_what_a_plain_scheme_does(scheme):
    plain = replicas(4, scheme=scheme)
    assert sent(replicas(4, "random-k", compression_share=1, scheme=scheme)) == sent(plain)


@pytest.mark.parametrize("zero", [1, 2, 3])
def test_states_that_are_divided_are_reduced_in_half_the_bytes(zero):
    whole, small = (
        replicas(4, method).replace({"parallelism.zero": zero}) for method in (None, "bf16")
    )
    size, count = sent(whole)["reduce-scatter"]
    assert sent(small) == sent(whole) | {"reduce-scatter": (size / 2, count)}
    profile = slowed_profile(small)
    times = [
        run(prepare(small, is_folded=is_folded, profile=profile), engine).step_time
        for is_folded in (True, False)
        for engine in ("analytical", "event")
    ]
    assert times == pytest.approx([times[0]] * 4, rel=1e-9)


@pytest.mark.parametrize("compression", METHODS)
def test_owners_of_states_sum_as_other_replicas_do(compression):
    """Torch's ZeroRedundancyOptimizer beside a hook of DDP."""
    owned = {"parallelism.zero": 1, "training.framework": "torch"}
    alone = replicas(4, compression)
    found = sent(alone.replace(owned))
    del found["broadcast"]
    assert found == sent(alone)


def test_nodes_exchange_factors_of_what_each_device_has():
    """A device has a fourth of the rows of each matrix, and of the vectors."""
    given_plan = of_nodes(8, 4, "power-sgd", compression_rank=2)
    rows = ledger(prepare(given_plan).workload, given_plan.parallelism.degrees)
    (between,) = (row for row in rows if row.axis == "replicate")
    factors = 2 * ((48 / 4 + 64) + (32 / 4 + 48))
    assert between.bytes == pytest.approx(4 * 4 * (factors + BIASES / 4))


def test_one_replica_compresses_nothing():
    assert sent(replicas(1, "sign")) == {}
    assert simulate(replicas(1, "sign")).step_time_s == simulate(replicas(1)).step_time_s


@settings(derandomize=True, deadline=None, max_examples=20)
@given(st.sampled_from(METHODS), st.booleans())
def test_parts_of_a_step_add_up(compression, overlap):
    small = plan(data=4, precision="fp32", overlap=overlap, bucket="40 kB")
    result = simulate(small.replace({"synchronization.compression": compression}))
    parts = result.breakdown
    assert parts.total == pytest.approx(result.step_time_s)
    assert parts.other_s == pytest.approx(0, abs=1e-12)


@pytest.mark.parametrize("compression", [*METHODS[:2], *METHODS[3:]])
def test_nodes_send_what_single_devices_would(compression):
    given_plan = of_nodes(8, 4, compression)
    rows = ledger(prepare(given_plan).workload, given_plan.parallelism.degrees)
    inside = {row.op: row.bytes for row in rows if row.axis == "shard"}
    whole = 8 * 4 * NUMBERS  # in every node
    assert inside == {"reduce-scatter": whole, "all-gather": whole}
    between = sum(row.bytes for row in rows if row.axis == "replicate")
    alone = sum(size for size, _ in sent(replicas(8, compression)).values())
    scales = 2 * 8 * 4 * 3  # of three more devices, in two messages
    padding = 2 * 8 * 4  # less than a byte for each chunk of each device
    assert between == pytest.approx(alone, abs=scales + padding)


@pytest.mark.parametrize("overlap", [False, True])
def test_nodes_of_one_device_compress_as_replicas_do(overlap):
    usual = of_nodes(4, 1, overlap=overlap, bucket="10 kB")
    flat = usual.replace({"synchronization.compression_between_nodes": None})
    assert simulate(usual).step_time_s == pytest.approx(simulate(flat).step_time_s)


def test_one_node_sums_whole_gradients():
    alone = of_nodes(1, 4)
    names = ("compression", "compression_between_nodes")
    whole = alone.replace({f"synchronization.{name}": None for name in names})
    assert sent(alone) == sent(whole) == {"all-reduce": (4 * NUMBERS, 1)}
    assert simulate(alone).memory == simulate(whole).memory


@pytest.mark.parametrize("compression", ["fp16", "one-bit"])
@pytest.mark.parametrize("overlap", [False, True])
def test_engines_agree_on_exchanges_of_nodes(compression, overlap):
    given_plan = of_nodes(2, 2, compression, overlap=overlap, bucket="10 kB")
    profile = slowed_profile(given_plan)
    times = [
        run(prepare(given_plan, is_folded=is_folded, profile=profile), engine).step_time
        for is_folded in (True, False)
        for engine in ("analytical", "event")
    ]
    assert times == pytest.approx([times[0]] * 4, rel=1e-9)


def test_a_node_sends_less_than_its_devices_would():
    """Signs go once around 8 nodes, where they went around 64 devices."""
    large = {"model": {"name": "bert-base"}, "batch.micro": 1, "batch.global": 64}
    large["cluster.network.bandwidth"] = "1 Gbit/s"
    nodes = of_nodes(8, 8).replace(large)
    flat = nodes.replace({"synchronization.compression_between_nodes": None})
    times = [simulate(one).breakdown.exposed_communication_s for one in (nodes, flat)]
    assert times[1] == pytest.approx(63 / 7 * times[0], rel=0.02)


def test_a_run_of_one_bit_adam_with_its_warm_up_sends_a_fifth():
    # 15 % of the steps are plain Adam's in 16 bits: 1 / (0.15 + 0.85 / 16) = 4.9.
    plain, small = (sent(replicas(8, method)) for method in ("fp16", "one-bit"))
    whole = 2 * plain["all-reduce"][0]  # there and back
    signs = sum(size for size, _ in small.values())
    assert whole / (0.15 * whole + 0.85 * signs) == pytest.approx(4.9, rel=0.02)


@pytest.mark.parametrize("between_nodes", [False, True])
def test_every_bucket_pays_the_latency_of_its_whole_exchange(between_nodes):
    """A ring all-gather over p nodes takes p - 1 latencies, an all-to-all one."""
    nodes, latency = 8, 5e-3
    keys = {"overlap": True, "algorithm": "ring"}
    given_plan = replicas(nodes, "one-bit", **keys)
    if between_nodes:
        given_plan = of_nodes(nodes, 2, "one-bit", **keys)
    given_plan = given_plan.replace(
        {"model": {"name": "bert-base"}, "cluster.network.latency": f"{latency} s"}
    )
    result = simulate(given_plan)
    rows = [row for row in result.messages[0] if row.kind.axis != "shard"]
    buckets, gathers = (
        sum(row.count for row in rows if row.kind.op == op) for op in ("all-to-all", "all-gather")
    )
    assert gathers == buckets > 10
    assert result.step_time_s > buckets * nodes * latency


def with_lora(compression, changes=None, **keys):
    """GPT-2 with adapters of rank 16, on four nodes."""
    lora = {"model": {"name": "gpt2", "adapter_rank": 16, "vocabulary": 50304}}
    return replicas(4, compression, **keys).replace(lora | (changes or {}))


def test_power_sgd_factors_only_the_lora_matrices():
    """Rank 1 sends n + 16 and 16 + m numbers for an adapted n x m matrix."""
    width, blocks = 768, 12
    sides = (1 + 3) + (1 + 1) + (1 + 4) + (4 + 1)
    numbers = blocks * (sides * width + 4 * 2 * 16)
    assert sent(with_lora("power-sgd")) == {"all-reduce": (4 * numbers, 2)}


@pytest.mark.parametrize("compression", [*METHODS, "bf16"])
@pytest.mark.parametrize("split", ["data", "tensor", "pipeline"])
def test_lora_works_with_every_compression(compression, split):
    changes = {f"parallelism.{split}": 2, "parallelism.data": 2}
    changes = {} if split == "data" else changes
    whole, small = (
        simulate(with_lora(each, changes, overlap=True)).ledger for each in (None, compression)
    )
    before, after = (
        sum(row.bytes for row in rows if row.axis == "data") for rows in (whole, small)
    )
    assert 0 < after < before


@pytest.mark.parametrize(("latency", "epoch"), [(1, 82), (3, 161), (5, 220)])
def test_one_bit_gradients_slow_down_with_latency_as_under_bagua(latency, epoch):
    """BaguaSys/tutorials at 45b5c9f2: seconds for 115 steps of BERT-Large with QAdam.

    A regression test: these rows showed that buckets exchange one by one.
    """
    changes = {
        "model": {"name": "bert-large"},
        "batch": {"global": 768, "micro": 6},
        "device_step": {"time": "521.7 ms"},
        "cluster.network.link": "ethernet-100",
        "cluster.network.latency": f"{latency} ms",
    }
    given_plan = of_nodes(16, 8, "one-bit", overlap=True, algorithm="ring")
    step = simulate(given_plan.replace(changes), engine="analytical").step_time_s
    assert 115 * step == pytest.approx(epoch, rel=0.3)
