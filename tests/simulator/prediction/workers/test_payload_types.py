"""Every scheme sends gradients and parameters in their own data types."""

import pytest

from rehearsal import Plan, simulate

GPT2_XL_ON_32_NODES = {
    "model": {"name": "gpt2-xl"},
    "batch": {"global": 256, "micro": 8},
    "training": {"library": "ddp"},
    "cluster": {"gpu": "a100", "nodes": 32, "network": {"link": "ethernet-10"}},
}
SMALL_GPT = {
    "model": {"family": "gpt", "layers": 2, "hidden": 64, "heads": 4, "sequence_length": 16}
    | {"vocabulary": 128},
    "batch": {"global": 16, "micro": 2},
    "cluster": {"gpu": "a100", "nodes": 2, "network": {"link": "ethernet-10"}},
}
# Plan keys, and the bytes of a gradient and of a stored parameter.
AUTOCAST = {"training.library": "ddp"}, 4, 4
MASTER_WEIGHTS = {"training.gradient_precision": "fp32"}, 4, 2
HALF_GRADIENTS = (
    {"training.parameter_precision": "fp32", "training.gradient_precision": "bf16"},
    2,
    4,
)
PEFT_LORA = {"model.lora_rank": 4, "model.adapter_precision": "autocast"}, 4, 4
GRADIENT_SCHEMES = "parameter-server", "backup-workers", "asynchronous", "downpour", "sandblaster"


def predict(scheme, changes):
    return simulate(Plan.from_mapping(SMALL_GPT, {"synchronization.scheme": scheme, **changes}))


def bytes_per_parameter(result, op):
    """Return the size of one exchange of the whole model, per trainable parameter."""
    messages = [message for message in result.to_json()["messages"] if message["op"] == op]
    sizes = [m["bytes"] * (m["count"] if result.run is None else 1) for m in messages]
    return sum(sizes) / result.job.model.parameters


def test_averaging_fp32_parameters_in_every_step_takes_as_long_as_all_reduce():
    all_reduce, local_sgd, servers = (
        simulate(Plan.from_mapping(GPT2_XL_ON_32_NODES, {"synchronization.scheme": scheme}))
        for scheme in ("all-reduce", "local-sgd", "parameter-server")
    )
    for result, op in ((all_reduce, "all-reduce"), (local_sgd, "all-reduce"), (servers, "pull")):
        assert bytes_per_parameter(result, op) == pytest.approx(4)
    assert local_sgd.step_time_s == pytest.approx(all_reduce.step_time_s, rel=0.03)
    assert servers.step_time_s > 0.97 * all_reduce.step_time_s


@pytest.mark.parametrize("dtypes", [AUTOCAST, MASTER_WEIGHTS, HALF_GRADIENTS, PEFT_LORA])
@pytest.mark.parametrize(
    "scheme", [*GRADIENT_SCHEMES, "stale-synchronous", "elastic-averaging", "asynchronous-diloco"]
)
def test_servers_receive_gradients_or_deltas_and_return_stored_parameters(scheme, dtypes):
    changes, grad_bytes, param_bytes = dtypes
    result = predict(scheme, changes)
    pushes_deltas = scheme in {"elastic-averaging", "asynchronous-diloco"}
    push_bytes = param_bytes if pushes_deltas else grad_bytes
    assert bytes_per_parameter(result, "push") == pytest.approx(push_bytes)
    assert bytes_per_parameter(result, "pull") == pytest.approx(param_bytes)


@pytest.mark.parametrize("pull", ["after-push", "before-use"])
@pytest.mark.parametrize("overlap", [True, False])
def test_synchronous_servers_return_fp32_parameters_whenever_they_are_pulled(pull, overlap):
    changes = AUTOCAST[0] | {"synchronization.pull": pull, "synchronization.overlap": overlap}
    assert bytes_per_parameter(predict("parameter-server", changes), "pull") == pytest.approx(4)


def test_project_adam_pulls_stored_parameters():
    servers = {"dedicated_servers": True, "server_device": "xeon-e5-2450l", "copies": 1}
    changes = AUTOCAST[0] | {f"synchronization.{key}": value for key, value in servers.items()}
    assert bytes_per_parameter(predict("project-adam", changes), "pull") == pytest.approx(4)


@pytest.mark.parametrize("dtypes", [AUTOCAST, MASTER_WEIGHTS, HALF_GRADIENTS, PEFT_LORA])
@pytest.mark.parametrize(
    ("scheme", "op"), [("local-sgd", "all-reduce"), ("diloco", "all-reduce"), ("gossip", "send")]
)
def test_peers_exchange_stored_parameters(scheme, op, dtypes):
    changes, _, param_bytes = dtypes
    assert bytes_per_parameter(predict(scheme, changes), op) == pytest.approx(param_bytes)


def test_report_names_the_types_only_if_parameters_and_gradients_differ():
    line = "parameters bf16, gradients fp32"
    assert line in predict("local-sgd", MASTER_WEIGHTS[0]).text(explain=True)
    assert "data types" not in predict("local-sgd", AUTOCAST[0]).text(explain=True)


def test_payload_overrides_the_type_of_the_parameters():
    result = predict("local-sgd", AUTOCAST[0] | {"synchronization.payload": "bf16"})
    assert bytes_per_parameter(result, "all-reduce") == pytest.approx(2)


@pytest.mark.parametrize(
    ("changes", "num_shards", "param_bytes"),
    [({"parallelism.zero": 3}, 4, 4), ({"parallelism.zero": 1}, 1, 2), (AUTOCAST[0], 1, 4)],
)
def test_diloco_keeps_two_copies_of_a_devices_stored_parameters(changes, num_shards, param_bytes):
    """ZeRO-3 stores fp32 shards. Autocast's cached casts are neither copied nor sent."""
    workers = {"cluster.gpus_per_node": 4, "synchronization.workers": 2}
    diloco, local_sgd = (predict(scheme, changes | workers) for scheme in ("diloco", "local-sgd"))
    size = param_bytes * diloco.job.model.parameters
    assert diloco.to_json()["run"]["exchanged"][0]["bytes"] == size
    one_copy = diloco.memory.buffers - local_sgd.memory.buffers
    assert one_copy == pytest.approx(size / num_shards)
