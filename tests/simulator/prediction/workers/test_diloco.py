"""Analytical properties of DiLoCo and streaming DiLoCo."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.timing.effective_link_rates import get_link_fit

SYNC = "synchronization__"
ON_DEVICE = {SYNC + "outer_step": "device"}  # without the copies of `test_outer_step.py`
WAN_LINK = ON_DEVICE | {SYNC + "bandwidth": "1 Gbit/s", SYNC + "latency": "20 ms"}


def test_low_precision_payload_saves_only_transfer_time(simulate_scheme):
    times = []
    for payload in ("fp32", "int8"):
        overrides = WAN_LINK | {SYNC + "period": 4, SYNC + "payload": payload}
        result = simulate_scheme("diloco", **overrides)
        times.append(4 * 8 / result.run.steps_per_s)
    model_bytes = 4 * result.job.model.parameters
    efficiency = get_link_fit(result.cluster.network, result.job.profile).efficiency
    transfer_time = 2 * 7 / 8 * model_bytes / (1e9 / 8 * efficiency)
    assert times[0] - times[1] == pytest.approx(0.75 * transfer_time, rel=0.02)


def test_streaming_in_fragments_adds_latency_but_no_bytes(simulate_scheme):
    unfragmented, fragmented = (
        simulate_scheme(
            "diloco", **WAN_LINK, **{SYNC + "period": 16, SYNC + "fragments": num_fragments}
        ).run
        for num_fragments in (1, 4)
    )
    bytes_per_step = [
        record.worker_rates[0].sent_bytes_per_s / record.worker_rates[0].steps_per_s
        for record in (unfragmented, fragmented)
    ]
    assert bytes_per_step[0] == pytest.approx(bytes_per_step[1])
    extra_time = 16 * 8 * (1 / fragmented.steps_per_s - 1 / unfragmented.steps_per_s)
    assert extra_time == pytest.approx(3 * 14 * 0.02, rel=0.1)  # three more latencies


def test_overlapping_with_later_steps_hides_the_all_reduce(simulate_scheme):
    overrides = WAN_LINK | {SYNC + "period": 32, SYNC + "fragments": 4}
    assert simulate_scheme("diloco", **overrides).run.compute_fraction < 0.9
    assert (
        simulate_scheme("diloco", **overrides, **{SYNC + "overlap_steps": 6}).run.compute_fraction
        > 0.995
    )


def test_streaming_buffers_hold_the_pseudo_gradient_of_one_fragment(simulate_scheme):
    model_bytes = 4 * simulate_scheme("diloco").job.model.parameters
    overlapped = {SYNC + "period": 16, SYNC + "overlap_steps": 1}
    buffer_bytes = [
        simulate_scheme(
            "diloco", **overlapped, **{SYNC + "fragments": num_fragments}
        ).memory.buffers
        for num_fragments in (1, 8)
    ]
    assert buffer_bytes[0] - buffer_bytes[1] == pytest.approx(model_bytes * 7 / 8)


def test_diloco_equals_local_sgd_plus_outer_step(simulate_scheme):
    overrides = WAN_LINK | {SYNC + "period": 16}
    diloco, local_sgd = (
        simulate_scheme("diloco", **overrides),
        simulate_scheme("local-sgd", **overrides),
    )
    assert diloco.run.worker_rates[0].sent_bytes_per_s * diloco.step_time_s == pytest.approx(
        local_sgd.run.worker_rates[0].sent_bytes_per_s * local_sgd.step_time_s
    )
    outer_step_time = 16 * (diloco.step_time_s - local_sgd.step_time_s)
    assert 0 < outer_step_time < 0.05 * diloco.run.step_time_s


def test_averaging_every_step_sends_as_much_as_synchronous_all_reduce(simulate_scheme):
    every_step = simulate_scheme("diloco")
    synchronous = simulate_scheme("all-reduce")
    bytes_sent = (
        sum(rates.sent_bytes_per_s for rates in every_step.run.worker_rates)
        * every_step.step_time_s
    )
    assert bytes_sent == pytest.approx(2 * 7 * synchronous.ledger[0].bytes)


def test_outer_optimizer_adds_two_model_copies(simulate_scheme):
    # Weights, two AdamW moments, global weights and outer momentum; no gradients.
    adam = {"training__optimizer": "adam"}
    diloco = simulate_scheme("diloco", **adam, **ON_DEVICE)
    synchronous = simulate_scheme("all-reduce", **adam)
    model_bytes = 4 * diloco.job.model.parameters
    for result, num_copies in ((synchronous, 3), (diloco, 5)):
        memory = result.memory
        state_bytes = memory.weights + memory.optimizer + memory.buffers
        assert state_bytes == pytest.approx(num_copies * model_bytes, rel=0.01)


def test_slowest_link_determines_all_reduce_time(simulate_scheme):
    star = ON_DEVICE | {"cluster__network__topology": "star", SYNC + "period": 4}
    slow_link = {"link": ["host 3", "switch 0"], "factor": 0.25}
    healthy, slow = (
        simulate_scheme("diloco", **star, cluster__network__degraded=degraded)
        for degraded in ([], [slow_link])
    )
    all_reduce_times = [
        4 * (result.step_time_s - result.run.step_time_s) for result in (healthy, slow)
    ]
    assert (
        3 * all_reduce_times[0] < all_reduce_times[1] < 4 * all_reduce_times[0]
    )  # latency does not scale


def test_streaming_in_fragments_multiplies_message_count_but_not_bytes(simulate_scheme):
    unfragmented, fragmented = (
        simulate_scheme("diloco", **{SYNC + "period": 16, SYNC + "fragments": num_fragments}).run
        for num_fragments in (1, 8)
    )
    unfragmented_rows, fragmented_rows = (
        unfragmented.exchanges_per_period,
        fragmented.exchanges_per_period,
    )
    assert sum(row.bytes for row in fragmented_rows) == sum(row.bytes for row in unfragmented_rows)
    assert sum(row.count for row in fragmented_rows) == 8 * sum(
        row.count for row in unfragmented_rows
    )


@pytest.mark.parametrize(("outer_step", "added_copies"), [("device", 2.5), ("host-backup", 0)])
def test_the_peak_has_the_temporaries_of_the_backends_int8_codec(outer_step, added_copies):
    """The mock GPU measures the same; torchft's fused codec is not known to have them."""
    plan = Plan(
        model={"family": "mlp", "widths": [4096] * 17},
        batch={"global": 16, "micro": 8},
        training={"precision": "fp32", "optimizer": "adam", "foreach": False},
        synchronization={"scheme": "diloco", "period": 2, "outer_step": outer_step},
        cluster={"device": "h100", "nodes": 1, "gpus_per_node": 2},
    )
    plain, int8 = (simulate(each).memory.allocated for each in (plan, plan.replace(payload="int8")))
    copy_bytes = 4 * plan.build_model().parameters
    assert (int8 - plain) / copy_bytes == pytest.approx(added_copies, abs=0.05)
