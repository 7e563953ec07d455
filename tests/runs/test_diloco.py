"""DiLoCo: what follows from the algorithm."""

import pytest

S = "synchronization__"
SITES = {S + "bandwidth": "1 Gbit/s", S + "latency": "20 ms"}


def test_narrower_payloads_only_take_less_bandwidth(run):
    times = []
    for payload in ("fp32", "int8"):
        keys = SITES | {S + "period": 4, S + "payload": payload}
        result = run("diloco", **keys)
        times.append(4 * 8 / result.run.steps_per_s)
    size, link = 4 * result.job.model.parameters, result.cluster.network
    on_the_wire = 2 * 7 / 8 * size / (1e9 / 8 * link.efficiency)
    assert times[0] - times[1] == pytest.approx(0.75 * on_the_wire, rel=0.02)


def test_fragments_send_the_same_bytes_and_wait_as_long(run):
    whole, parts = (
        run("diloco", **SITES, **{S + "period": 16, S + "fragments": n}).run for n in (1, 4)
    )
    sent = [r.paces[0].sent / r.paces[0].steps for r in (whole, parts)]
    assert sent[0] == pytest.approx(sent[1])
    more = 16 * 8 * (1 / parts.steps_per_s - 1 / whole.steps_per_s)
    assert more == pytest.approx(3 * 14 * 0.02, rel=0.1)  # three more latencies


def test_means_that_are_waited_for_late_cost_nothing(run):
    keys = SITES | {S + "period": 32, S + "fragments": 4}
    assert run("diloco", **keys).run.computing < 0.9
    assert run("diloco", **keys, **{S + "overlap_steps": 6}).run.computing > 0.995


def test_streaming_holds_two_fragments_and_not_two_models(run):
    size = 4 * run("diloco").job.model.parameters
    extra = [run("diloco", **{S + "period": 16, S + "fragments": n}).memory.buffers for n in (1, 8)]
    assert extra[0] - extra[1] == pytest.approx(2 * size * 7 / 8)


def test_it_is_local_sgd_but_for_the_outer_step(run):
    keys = SITES | {S + "period": 16}
    diloco, local = run("diloco", **keys), run("local-sgd", **keys)
    assert diloco.run.paces[0].sent * diloco.step_time_s == pytest.approx(
        local.run.paces[0].sent * local.step_time_s
    )
    outer = 16 * (diloco.step_time_s - local.step_time_s)
    assert 0 < outer < 0.05 * diloco.run.step_time_s


def test_every_step_needs_what_synchronous_ones_send(run):
    often = run("diloco")
    synchronous = run("all-reduce")
    sent = sum(pace.sent for pace in often.run.paces) * often.step_time_s
    assert sent == pytest.approx(2 * 7 * synchronous.ledger[0].bytes)


def test_a_device_holds_five_models_where_others_hold_three(run):
    # Weights, two of AdamW, outer weights and outer momentum, beside gradients.
    adam = {"training__optimizer": "adam"}
    diloco, synchronous = run("diloco", **adam), run("all-reduce", **adam)
    size = 4 * diloco.job.model.parameters
    for result, models in ((synchronous, 3), (diloco, 5)):
        memory = result.memory
        held = memory.weights + memory.optimizer + memory.buffers
        assert held == pytest.approx(models * size, rel=0.01)


def test_the_slowest_cable_sets_the_time_of_a_mean(run):
    star = {"cluster__network__topology": "star", S + "period": 4}
    one = {"link": ["host 3", "switch 0"], "factor": 0.25}
    even, slow = (
        run("diloco", **star, cluster__network__degraded=degraded) for degraded in ([], [one])
    )
    means = [4 * (r.step_time_s - r.run.step_time_s) for r in (even, slow)]
    assert 3 * means[0] < means[1] < 4 * means[0]  # but for latencies


def test_fragments_divide_what_is_sent_at_once(run):
    whole, parts = (run("diloco", **{S + "period": 16, S + "fragments": n}).run for n in (1, 8))
    one, several = whole.exchanged, parts.exchanged
    assert sum(row.bytes for row in several) == sum(row.bytes for row in one)
    assert sum(row.count for row in several) == 8 * sum(row.count for row in one)
