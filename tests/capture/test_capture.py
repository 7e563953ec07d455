"""`capture`: CUDA's rules, parallelism, the file, and errors."""

import json
import subprocess
import sys
from collections import Counter

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from rehearsal import PlanError, capture, compare, scale, search, simulate  # noqa: E402
from rehearsal.calibration.capture.errors import CaptureError  # noqa: E402
from rehearsal.calibration.capture.recorder import build_without_data, record  # noqa: E402
from rehearsal.models.work import Share  # noqa: E402
from rehearsal.simulator.cli import main  # noqa: E402
from rehearsal.simulator.planning.tables.schemes import SPECS  # noqa: E402
from tests.capture import modules  # noqa: E402
from tests.capture.real import plan_of  # noqa: E402

BF16 = {"precision": "bf16"}
SCHEME_KEYS = {"project-adam": {"server_device": "xeon-8380", "dedicated_servers": True}}


@pytest.fixture(scope="module")
def file_of(tmp_path_factory):
    folder = tmp_path_factory.mktemp("captures")

    def file(name):
        path = folder / f"{name}.json"
        return path if path.exists() else capture(getattr(modules, name)).save(path)

    return file


class Applied(nn.Module):
    """A linear layer, then a function."""

    def __init__(self, function):
        super().__init__()
        self.linear, self.function = nn.Linear(8, 8), function

    def forward(self, x):
        return self.function(self.linear(x))


def applying(function):
    return lambda batch: (nn.Sequential(Applied(function)), torch.randn(batch, 64, 8))


def test_autocast_follows_cuda_where_the_cpu_differs():
    seen = []

    def function(x):
        results = x, x.softmax(-1), x**2, nn.functional.layer_norm(x, [8]), x.sum(-1)
        seen.append([each.dtype for each in results])
        with torch.autocast("cuda", enabled=False):
            assert (x.float() @ x.float().mT).dtype == torch.float32
        return x

    job = build_without_data(applying(function), 2)
    record(*job, "autocast")
    assert seen[0] == [torch.bfloat16, *[torch.float32] * 4]


def test_a_plan_selects_the_trace_of_its_precision(file_of):
    def saved(**training):
        return simulate(plan_of(file_of("gpt"), 64, training=training)).memory.activations

    assert saved(**BF16) < saved(library="ddp") < saved(precision="fp32")


def test_dropout_saves_one_byte_per_element_as_on_cuda():
    plain, dropped = (
        sum(record(*build_without_data(applying(function), 2)).saved_bytes())
        for function in (nn.Identity(), nn.Dropout(0.5))
    )
    assert dropped - plain == 2 * 64 * 8


def test_an_lstm_has_the_flop_of_its_gates(file_of):
    model = plan_of(file_of("lstm"), length=50).build_model()
    width = modules.WIDTH
    cells = 2 * 4 * width * (width + width) + 2 * 4 * width * (2 * width + width)
    forward = 2 * 50 * (cells + 2 * width * modules.WORDS)
    assert model.forward_flop() == pytest.approx(forward)
    assert model.backward_flop() == pytest.approx(2 * forward)


def test_a_module_with_real_weights_is_left_as_it_was():
    module, (image,) = modules.resnet(2)
    before = {name: each.clone() for name, each in module.state_dict().items()}
    capture(lambda batch: (module, image[:1].repeat(batch, 1, 1, 1)))
    assert all(each.equal(before[name]) for name, each in module.state_dict().items())
    assert all(each.grad is None for each in module.parameters())


def test_tensor_parallelism_sends_megatrons_all_reduces_and_shards_the_work(file_of):
    whole, split = (
        simulate(plan_of(file_of("gpt"), 2, gpus=t, training=BF16, parallelism={"tensor": t}))
        for t in (1, 4)
    )
    passes = split.job.stages[0].passes[1][0]
    for items in (passes.forward, passes.backward):
        sizes = [each.size for each in items if hasattr(each, "pattern")]
        assert sizes == [2 * 2 * 64 * modules.WIDTH] * 2
    block = split.job.model.layers[2]
    flop = sum(w.flop for op in block.operators for w in op.forward(Share(1, tensor=4)))
    assert flop == block.forward_flop() / 4
    assert split.memory.weights < 0.27 * whole.memory.weights


@pytest.mark.parametrize(
    ("name", "key", "reason"),
    [
        ("resnet", "tensor", "no attention, MLP or expert pattern"),
        ("checkpointed", "tensor", "recomputes activations itself"),
        ("gpt", "expert", "no experts were recognised"),
        ("encoder_decoder", "context", "only fused self-attention"),
    ],
)
def test_parallelism_without_a_pattern_is_refused_with_the_reason(file_of, name, key, reason):
    with pytest.raises(PlanError, match=reason):
        plan_of(file_of(name), gpus=2, parallelism={key: 2})


def test_pipelines_send_skip_connections_and_encoder_outputs(file_of):
    def sent(name):
        layers = plan_of(file_of(name)).build_model().layers
        return [layer.output_elements for layer in layers[1:-1]]

    skip, low = 8 * 32 * 32, 8 * 16 * 16
    assert sent("unet")[:2] == [skip + low, skip + low]
    source, target = 48 * modules.WIDTH, 16 * modules.WIDTH
    assert sent("encoder_decoder") == [source, source, source, source + target, target]


def test_a_frozen_reference_has_weights_and_a_forward_only(file_of):
    plan = plan_of(file_of("preference"), parallelism={"recompute": "full"})
    result = simulate(plan)
    model = result.job.model
    assert model.frozen_parameters == model.parameters
    assert model.backward_flop() == pytest.approx(model.forward_flop())
    assert result.memory.weights == 2 * 4 * model.parameters
    assert not result.job.stages[0].passes[1][0].backward


LAYOUTS = [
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
def test_every_layout_is_predicted(file_of, name):
    for tables in LAYOUTS:
        plan = plan_of(file_of(name), 2, 4, gpus=4, **{"training": BF16, **tables})
        assert 0 < simulate(plan).mfu < 1, tables


def test_search_scale_and_compare(file_of):
    plan = plan_of(file_of("gpt"), 2, 4, gpus=2, training=BF16)
    assert simulate(search(plan).best).step_time_s <= simulate(plan).step_time_s
    assert "devices" in str(scale(plan, {"cluster.devices_per_node": [1, 2, 4]}).to_json())
    other = plan_of(file_of("unet"), 2, 4, gpus=2, training=BF16)
    after = compare(plan, other).to_json()["after"]
    assert after["step_time_s"] == pytest.approx(simulate(other).step_time_s)


def test_an_operator_without_a_cost_model_is_listed_with_its_share(tmp_path):
    build = applying(lambda x: torch.fft.rfft(x.float()).abs())
    captured = capture(build, precisions=["bf16"])
    assert "_fft_r2c" in repr(captured)
    notes = simulate(plan_of(captured.save(tmp_path / "fft.json"))).notes
    assert any("_fft_r2c (" in note and "% of the step" in note for note in notes)
    assert any("has no fp32 trace" in note for note in notes)


def test_a_loop_over_samples_scales_in_proportion_and_says_so():
    model = capture(applying(lambda x: torch.stack([r @ r.T for r in x]))).model
    flop = Counter()
    for samples in (1, 6):
        for op in (op for layer in model.layers for op in layer.operators):
            flop[samples] += sum(work.flop for work in op.forward(Share(samples)))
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
def test_a_data_dependent_shape_names_the_module_and_a_remedy(function):
    with pytest.raises(CaptureError, match=r"^0\b.*tensor values.*torch\.where"):
        capture(applying(function))


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda _: nn.Linear(2, 2), "must return a module and"),
        (lambda _: (nn.Linear(2, 2), torch.randn(3, 2)), "do not grow with batch_size"),
        (lambda b: (nn.Linear(2, 2), torch.randn(b, 3)), "Linear: RuntimeError"),
        (applying(torch.Tensor.detach), "requires a gradient"),
        ("absent.py:build", "no such file"),
    ],
)
def test_a_wrong_build_is_one_message(build, message):
    with pytest.raises(CaptureError, match=message):
        capture(build)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda c: c.update(version=2), "format version 2, but this release reads"),
        (lambda c: c.pop("precisions"), r"is damaged \(no key 'precisions'\)"),
        (lambda c: c["precisions"]["bf16"].update(order=[0] * 20_000), "damaged"),
        (lambda c: c["precisions"]["bf16"]["layers"][1].update(input="x"), "not a size"),
        (lambda c: c.update(notes=["x" * 33_000_000]), "larger than 32 MB"),
    ],
)
def test_a_wrong_file_is_refused(file_of, tmp_path, change, message):
    content = json.loads(file_of("mlp").read_text())
    change(content)
    (tmp_path / "wrong.json").write_text(json.dumps(content))
    with pytest.raises(PlanError, match=message):
        plan_of(tmp_path / "wrong.json")


def test_dimensions_cannot_be_overridden(file_of):
    with pytest.raises(PlanError, match=r"model\.layers: cannot be set"):
        plan_of(None, model={"file": str(file_of("gpt")), "layers": 2})
    with pytest.raises(PlanError, match="build has no sequence_length argument"):
        plan_of(file_of("preference"), length=32)


def test_the_command_writes_a_file_that_is_predicted_without_torch(tmp_path, capsys):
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


@pytest.mark.parametrize("scheme", SPECS)
def test_every_synchronization_scheme_is_predicted(file_of, scheme):
    cluster = {"device": "h100", "nodes": 4, "network": {"link": "ethernet-100"}}
    keys = {"scheme": scheme, **SCHEME_KEYS.get(scheme, {})}
    if scheme == "hogwild":
        cluster = {"device": "xeon-8380", "nodes": 1}
    plan = plan_of(file_of("unet"), 2, 40, cluster=cluster, synchronization=keys)
    assert simulate(plan).step_time_s > 0


def test_a_loop_over_time_steps_is_stored_once_with_its_count():
    def scan(x):
        state = x[:, 0]
        for step in x.unbind(1):
            state = (state[:, None] @ step[:, :, None])[:, 0] * step
        return state

    captured = capture(applying(scan), precisions=["bf16"])
    assert captured.model.forward_flop() == 2 * 64 * 8 * (8 + 1)
    assert captured.text.count('"bmm"') < 10
