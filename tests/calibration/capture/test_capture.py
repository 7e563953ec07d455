"""Tracing PyTorch modules: CUDA emulation, parallelism, the model file, and errors."""

import json
import subprocess
import sys
from collections import Counter

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from rehearsal import PlanError, capture, compare, scale, search, simulate  # noqa: E402
from rehearsal.calibration.capture.errors import CaptureError  # noqa: E402
from rehearsal.calibration.capture.recorder import build_without_data, record_trace  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from rehearsal.simulator.cli import main  # noqa: E402
from rehearsal.simulator.planning.sections.synchronization_schemes import SCHEME_SPECS  # noqa: E402
from tests.calibration.capture import modules  # noqa: E402
from tests.calibration.capture.real_step import make_capture_plan  # noqa: E402

BF16 = {"precision": "bf16"}
SCHEME_KEYS = {"project-adam": {"server_device": "xeon-8380", "dedicated_servers": True}}


@pytest.fixture(scope="module")
def capture_file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("captures")

    def get_file(name):
        path = folder / f"{name}.json"
        return path if path.exists() else capture(getattr(modules, name)).save(path)

    return get_file


class LinearThenFunction(nn.Module):
    """A linear layer, then a function."""

    def __init__(self, function):
        super().__init__()
        self.linear, self.function = nn.Linear(8, 8), function

    def forward(self, x):
        return self.function(self.linear(x))


def build_with_function(function):
    return lambda batch: (nn.Sequential(LinearThenFunction(function)), torch.randn(batch, 64, 8))


def test_tracing_under_autocast_gives_cudas_dtypes_rather_than_the_cpus():
    dtypes = []

    def record_dtypes(x):
        results = x, x.softmax(-1), x**2, nn.functional.layer_norm(x, [8]), x.sum(-1)
        dtypes.append([result.dtype for result in results])
        with torch.autocast("cuda", enabled=False):
            assert (x.float() @ x.float().mT).dtype == torch.float32
        return x

    module_and_inputs = build_without_data(build_with_function(record_dtypes), 2)
    record_trace(*module_and_inputs, "autocast")
    assert dtypes[0] == [torch.bfloat16, *[torch.float32] * 4]


def test_traced_activation_memory_grows_from_bf16_to_autocast_to_fp32(capture_file):
    def activation_bytes(**training):
        return simulate(
            make_capture_plan(capture_file("gpt"), 64, training=training)
        ).memory.activations

    assert (
        activation_bytes(**BF16)
        < activation_bytes(library="ddp")
        < activation_bytes(precision="fp32")
    )


def test_dropout_saves_one_byte_per_element_as_on_cuda():
    without_dropout, with_dropout = (
        sum(record_trace(*build_without_data(build_with_function(function), 2)).saved_bytes())
        for function in (nn.Identity(), nn.Dropout(0.5))
    )
    assert with_dropout - without_dropout == 2 * 64 * 8


def test_traced_lstm_flop_match_a_manual_count_of_its_gate_matmuls(capture_file):
    model = make_capture_plan(capture_file("lstm"), seq_len=50).build_model()
    hidden = modules.HIDDEN
    cell_weights = 2 * 4 * hidden * (hidden + hidden) + 2 * 4 * hidden * (2 * hidden + hidden)
    forward_flop = 2 * 50 * (cell_weights + 2 * hidden * modules.VOCAB_SIZE)
    assert model.forward_flop() == pytest.approx(forward_flop)
    assert model.backward_flop() == pytest.approx(2 * forward_flop)


def test_capture_leaves_a_module_with_real_weights_unchanged():
    module, (image,) = modules.resnet(2)
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    capture(lambda batch: (module, image[:1].repeat(batch, 1, 1, 1)))
    assert all(tensor.equal(before[name]) for name, tensor in module.state_dict().items())
    assert all(tensor.grad is None for tensor in module.parameters())


def test_tensor_parallelism_adds_megatrons_all_reduces_and_shards_the_flop(capture_file):
    unsharded, sharded = (
        simulate(
            make_capture_plan(
                capture_file("gpt"), 2, gpus=tp_size, training=BF16, parallelism={"tensor": tp_size}
            )
        )
        for tp_size in (1, 4)
    )
    passes = sharded.job.stages[0].layer_passes[1][0]
    for items in (passes.forward, passes.backward):
        sizes = [item.num_bytes for item in items if hasattr(item, "pattern")]
        assert sizes == [2 * 2 * 64 * modules.HIDDEN] * 2
    block = sharded.job.model.layers[2]
    flop = sum(
        kernel.flop for op in block.operators for kernel in op.forward(ShardSpec(1, tp_size=4))
    )
    assert flop == block.forward_flop() / 4
    assert sharded.memory.weights < 0.27 * unsharded.memory.weights


@pytest.mark.parametrize(
    ("name", "key", "reason"),
    [
        ("resnet", "tensor", "no attention, MLP or expert pattern"),
        ("checkpointed", "tensor", "recomputes activations itself"),
        ("gpt", "expert", "no experts were recognised"),
        ("encoder_decoder", "context", "only fused self-attention"),
    ],
)
def test_parallelism_that_a_traced_model_cannot_use_is_rejected_with_the_reason(
    capture_file, name, key, reason
):
    with pytest.raises(PlanError, match=reason):
        make_capture_plan(capture_file(name), gpus=2, parallelism={key: 2})


def test_traced_layer_output_sizes_include_skip_connections_and_encoder_outputs(capture_file):
    def output_elements(name):
        layers = make_capture_plan(capture_file(name)).build_model().layers
        return [layer.output_elements for layer in layers[1:-1]]

    skip, downsampled = 8 * 32 * 32, 8 * 16 * 16
    assert output_elements("unet")[:2] == [skip + downsampled, skip + downsampled]
    source, target = 48 * modules.HIDDEN, 16 * modules.HIDDEN
    assert output_elements("encoder_decoder") == [source, source, source, source + target, target]


def test_frozen_reference_model_has_weights_and_only_a_forward_pass(capture_file):
    plan = make_capture_plan(capture_file("preference"), parallelism={"recompute": "full"})
    result = simulate(plan)
    model = result.job.model
    assert model.frozen_parameters == model.parameters
    assert model.backward_flop() == pytest.approx(model.forward_flop())
    assert result.memory.weights == 2 * 4 * model.parameters
    assert not result.job.stages[0].layer_passes[1][0].backward


def test_hsdp_holds_the_all_reduced_shards_of_a_traced_model(capture_file):
    def buffer_bytes(gpus):
        parallelism = {"zero": 3, "shard": 2}
        plan = make_capture_plan(capture_file("mlp"), 1, 2, gpus=gpus, parallelism=parallelism)
        return simulate(plan).memory.buffers

    assert buffer_bytes(gpus=4) > buffer_bytes(gpus=2)


PLAN_VARIANTS = [
    {"parallelism": {"zero": 1}},
    {"parallelism": {"zero": 2, "recompute": "full"}},
    {"parallelism": {"zero": 3, "shard": 2}},
    {"parallelism": {"pipeline": 2, "zero": 3}},
    {"parallelism": {"pipeline": 2, "schedule": "zb-h1"}},
    {"synchronization": {"compression": "power-sgd"}},
    {"training": {"precision": "fp8", "optimizer": "muon"}},
    {"training": {"library": "deepspeed"}},
]


@pytest.mark.parametrize("name", ["preference", "unet", "lstm"])
def test_traced_model_has_mfu_between_0_and_1_under_zero_pipelining_and_fp8(capture_file, name):
    for sections in PLAN_VARIANTS:
        plan = make_capture_plan(capture_file(name), 2, 4, gpus=4, **{"training": BF16, **sections})
        assert 0 < simulate(plan).mfu < 1, sections


def test_search_scale_and_compare_return_results_for_a_traced_model(capture_file):
    plan = make_capture_plan(capture_file("gpt"), 2, 4, gpus=2, training=BF16)
    assert simulate(search(plan).best).step_time_s <= simulate(plan).step_time_s
    assert "devices" in str(scale(plan, {"cluster.gpus_per_node": [1, 2, 4]}).to_json())
    other_plan = make_capture_plan(capture_file("unet"), 2, 4, gpus=2, training=BF16)
    after = compare(plan, other_plan).to_json()["after"]
    assert after["step_time_s"] == pytest.approx(simulate(other_plan).step_time_s)


def test_operator_without_a_cost_model_is_reported_with_its_time_fraction(tmp_path):
    build = build_with_function(lambda x: torch.fft.rfft(x.float()).abs())
    captured = capture(build, precisions=["bf16"])
    assert "_fft_r2c" in repr(captured)
    assert captured.findings[0].kind == "warning"
    notes = simulate(make_capture_plan(captured.save(tmp_path / "fft.json"))).notes
    assert any("_fft_r2c (" in note and "% of the step" in note for note in notes)
    assert any("has no fp32 trace" in note for note in notes)


def test_flop_of_a_python_loop_over_samples_scale_with_batch_size_and_add_a_note():
    model = capture(
        build_with_function(lambda x: torch.stack([sample @ sample.T for sample in x]))
    ).model
    flop = Counter()
    for samples in (1, 6):
        for op in (op for layer in model.layers for op in layer.operators):
            flop[samples] += sum(kernel.flop for kernel in op.forward(ShardSpec(samples)))
    assert flop[6] == 6 * flop[1] == 6 * 2 * 64 * 8 * (8 + 64)
    assert any("scaled in proportion" in note for note in model.notes)


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x[x > 0],
        lambda x: x * len(x.nonzero()),
        lambda x: x if x.sum() > 0 else -x,
        lambda x: x * x.flatten().tolist()[0],
        lambda x: x[torch.rand(x.shape) > 0.5],
    ],
)
def test_data_dependent_shape_error_names_the_module_and_a_fix(function):
    with pytest.raises(CaptureError, match=r"^0\b.*tensor values.*torch\.where"):
        capture(build_with_function(function))


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda _: nn.Linear(2, 2), "must return a module and"),
        (lambda _: (nn.Linear(2, 2), torch.randn(3, 2)), "do not grow with batch_size"),
        (lambda b: (nn.Linear(2, 2), torch.randn(b, 3)), "Linear: RuntimeError"),
        (build_with_function(torch.Tensor.detach), "requires a gradient"),
        (lambda b: (nn.Embedding(4, 2, sparse=True), torch.zeros(b, 3).long()), "sparse gradients"),
        ("absent.py:build", "no such file"),
    ],
)
def test_invalid_build_function_raises_capture_error(build, message):
    with pytest.raises(CaptureError, match=message):
        capture(build)


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda content: content.update(version=3), "format version 3, but this release reads"),
        (lambda content: content.pop("precisions"), r"is damaged \(precisions holds no trace\)"),
        (lambda content: content["precisions"]["bf16"].update(order=[0] * 20_000), "damaged"),
        (
            lambda content: content["precisions"]["bf16"]["layers"][1].update(input="x"),
            "not a size",
        ),
        (lambda content: content.update(notes=["x" * 33_000_000]), "larger than 32 MB"),
    ],
)
def test_invalid_capture_file_is_rejected(capture_file, tmp_path, corrupt, message):
    content = json.loads(capture_file("mlp").read_text())
    corrupt(content)
    (tmp_path / "wrong.json").write_text(json.dumps(content))
    with pytest.raises(PlanError, match=message):
        make_capture_plan(tmp_path / "wrong.json")


def test_overriding_layers_or_fixed_length_of_a_traced_model_is_rejected(capture_file):
    with pytest.raises(PlanError, match=r"model\.layers: cannot be set"):
        make_capture_plan(None, model={"file": str(capture_file("gpt")), "layers": 2})
    with pytest.raises(PlanError, match="build has no sequence_length argument"):
        make_capture_plan(capture_file("preference"), seq_len=32)


def test_capture_command_writes_a_model_file_that_simulates_without_torch(tmp_path, capsys):
    out = tmp_path / "net.json"
    with pytest.raises(SystemExit, match="0"):
        main(["capture", f"{modules.__file__}:mlp", "--out", str(out)])
    assert "49,536 trained parameters" in capsys.readouterr().out
    (tmp_path / "plan.toml").write_text(
        '[model]\nfile = "net.json"\n[batch]\nglobal = 64\n[cluster]\ndevice = "h100"\nnodes = 1\n'
    )
    program = (
        "import sys; sys.modules['torch'] = None\n"
        "from rehearsal.simulator.cli import main; sys.exit(main(['plan.toml']))"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.parametrize("scheme", SCHEME_SPECS)
def test_traced_model_has_positive_step_time_under_every_synchronization_scheme(
    capture_file, scheme
):
    cluster = {"device": "h100", "nodes": 4, "network": {"link": "ethernet-100"}}
    keys = {"scheme": scheme, **SCHEME_KEYS.get(scheme, {})}
    if scheme == "hogwild":
        cluster = {"device": "xeon-8380", "nodes": 1}
    plan = make_capture_plan(capture_file("unet"), 2, 40, cluster=cluster, synchronization=keys)
    assert simulate(plan).step_time_s > 0


def test_a_loop_over_time_steps_is_stored_once_with_its_count():
    def scan(x):
        state = x[:, 0]
        for step in x.unbind(1):
            state = (state[:, None] @ step[:, :, None])[:, 0] * step
        return state

    captured = capture(build_with_function(scan), precisions=["bf16"])
    assert captured.model.forward_flop() == 2 * 64 * 8 * (8 + 1)
    assert captured.text.count('"bmm"') < 10
