"""Training on a dataset from disk matches a single process, and bad data is rejected."""

from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.training.batches import get_global_batch  # noqa: E402
from rehearsal.calibration.backend.training.datasets import load_dataset  # noqa: E402
from rehearsal.calibration.backend.training.trainer import train  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task, total_num_steps  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import COMMON_SECTIONS, GPT, LLAMA, MLP, make_plan  # noqa: E402
from tests.calibration.backend.test_run_and_validate_commands import run_cli  # noqa: E402
from tests.oracles.reference_training import max_relative_error, train_single_process  # noqa: E402

TOLERANCE = 5e-6  # fp32 sums in a different order
WARM_UP, STEPS = 1, 1
LENET_PLAN = f"""
[model]
name = "lenet-5"
[batch]
global = 4
micro = 2
{COMMON_SECTIONS}
"""


@pytest.fixture
def token_file(tmp_path):
    path = tmp_path / "tokens.bin"
    rng = np.random.default_rng(0)
    rng.integers(64, size=8 * 40 + 1, dtype=np.uint16).tofile(path)
    return path


def write_vector_dataset(folder, num_classes=10, samples_per_class=4, width=16):
    rng = np.random.default_rng(0)
    for class_index in range(num_classes):
        class_dir = folder / f"class {class_index}"
        class_dir.mkdir(parents=True)
        for k in range(samples_per_class):
            np.save(class_dir / f"{k}.npy", rng.normal(size=width).astype(np.float32))
    return folder


def open_dataset(plan, path, seed=0):
    steps = total_num_steps(WARM_UP, STEPS)
    return load_dataset(path, plan.build_model(), plan.batch.global_, steps, seed)


def train_with_reference(worlds, plan, path):
    task_fields = {"warm_up": WARM_UP, "steps": STEPS, "return_parameters": True}
    task = build_task(build_job(freeze_plan(plan)), samples=open_dataset(plan, path), **task_fields)
    reports = worlds.run(partial(train, task), plan.world_size)
    (expected,) = worlds.run(partial(train_single_process, task), 1)
    return reports, expected


@pytest.mark.parametrize(
    "overrides",
    [
        {"parallelism__pipeline": 2, "batch__micro": 1},
        {"parallelism__context": 2, "parallelism__context_method": "all-gather"},
        {"parallelism__zero": 2},
    ],
)
def test_parallel_layouts_match_one_process_on_a_token_file(worlds, token_file, overrides):
    reports, expected = train_with_reference(worlds, make_plan(LLAMA, **overrides), token_file)
    assert (
        max(max_relative_error(report.trained_parameters, expected) for report in reports)
        < TOLERANCE
    )


def test_data_parallel_matches_one_process_on_a_class_directory(worlds, tmp_path):
    path = write_vector_dataset(tmp_path / "classes")
    reports, expected = train_with_reference(worlds, make_plan(MLP), path)
    assert (
        max(max_relative_error(report.trained_parameters, expected) for report in reports)
        < TOLERANCE
    )


def test_language_model_targets_are_the_inputs_shifted_by_one_token(token_file):
    plan = make_plan(GPT)
    task = build_task(build_job(freeze_plan(plan)), samples=open_dataset(plan, token_file))
    inputs, targets = get_global_batch(task, plan.build_model(), 1)
    assert inputs.shape == targets.shape == (8, 8)
    assert torch.equal(inputs[:, 1:], targets[:, :-1])
    all_tokens = np.fromfile(token_file, np.uint16)
    start = task.samples.sample_order[8] * 8
    assert inputs[0].tolist() == all_tokens[start : start + 8].tolist()


def test_raw_and_npy_token_files_give_the_same_samples(token_file, tmp_path):
    path = tmp_path / "tokens.npy"
    np.save(path, np.fromfile(token_file, np.uint16))
    datasets = [open_dataset(make_plan(GPT), file) for file in (token_file, path)]
    assert np.array_equal(datasets[0].inputs(range(8)), datasets[1].inputs(range(8)))


def test_epoch_visits_every_sample_once(token_file):
    """40 samples make 5 batches of 8; the next epoch has a different order."""
    model = make_plan(GPT).build_model()
    order = load_dataset(token_file, model, 8, 7, 0).sample_order
    assert sorted(order[:40]) == list(range(40))
    assert len(set(order[40:])) == 16
    assert order != load_dataset(token_file, model, 8, 7, 1).sample_order


def test_image_folder_yields_scaled_pixels_and_labels_and_rejects_a_wrong_size(tmp_path):
    pil_image = pytest.importorskip("PIL.Image")
    plan = make_plan(LENET_PLAN)
    rng = np.random.default_rng(0)
    pixels = rng.integers(256, size=(8, 32, 32), dtype=np.uint8)
    for index, image_pixels in enumerate(pixels):
        folder = tmp_path / str(index % 2)
        folder.mkdir(exist_ok=True)
        pil_image.fromarray(image_pixels).save(folder / f"{index}.png")
    dataset = open_dataset(plan, tmp_path)
    inputs = dataset.inputs(range(4))
    assert inputs.shape == (4, 1, 32, 32)
    image_indices = [int(name.split("/")[1].removesuffix(".png")) for name, _ in dataset.files]
    assert np.array_equal(inputs[:, 0], pixels[image_indices[:4]].astype(np.float32) / 255)
    assert dataset.targets(range(4)).tolist() == [name % 2 for name in image_indices[:4]]
    pil_image.fromarray(pixels[0][:16]).save(tmp_path / "1" / "small.png")
    with pytest.raises(PlanError, match="has shape 1 x 16 x 32; the model expects 1 x 32 x 32"):
        load_dataset(tmp_path, plan.build_model(), 9, 1, 0)


def test_invalid_datasets_raise_specific_errors(token_file, tmp_path):
    too_many_classes = write_vector_dataset(
        tmp_path / "classes", num_classes=11, samples_per_class=2
    )
    corrupt_dir = write_vector_dataset(tmp_path / "broken", num_classes=1, samples_per_class=16)
    (corrupt_dir / "class 0" / "0.npy").write_bytes(b"no array")
    short_file = tmp_path / "short.bin"
    short_file.write_bytes(token_file.read_bytes()[:128])
    out_of_vocabulary_file = tmp_path / "high.npy"
    np.save(out_of_vocabulary_file, np.full(100, 64))
    matrix_file = tmp_path / "text.npy"
    np.save(matrix_file, np.ones((3, 3)))
    wrong_shape_dir = write_vector_dataset(
        tmp_path / "wrong", num_classes=2, samples_per_class=8, width=15
    )
    for plan_toml, path, message in [
        (GPT, tmp_path / "none", "does not exist"),
        (GPT, tmp_path, "is a directory; .* needs a single token file"),
        (MLP, token_file, "is a file; .* needs a directory with one subdirectory per class"),
        (
            GPT,
            short_file,
            ("has 7 samples, but a global batch needs 8 samples of 8 tokens .at least 65"),
        ),
        (GPT, out_of_vocabulary_file, "is 64, but the vocabulary has 64 entries"),
        (GPT, matrix_file, "has 2 dimensions and dtype float64"),
        (MLP, too_many_classes, "has class index 10, but the model has 10 classes"),
        (MLP, corrupt_dir, "0.npy: .*; remove the file"),
        (MLP, wrong_shape_dir, "has shape 15; the model expects 16"),
        (
            MLP,
            write_vector_dataset(tmp_path / "few", 2, 1),
            "has 2 samples, but a global batch needs 16",
        ),
    ]:
        with pytest.raises(PlanError, match=message):
            open_dataset(make_plan(plan_toml), path)


def test_masked_language_model_rejects_disk_data(token_file):
    bert = make_plan(GPT, model__family="bert")
    with pytest.raises(PlanError, match="does not support data from disk"):
        open_dataset(bert, token_file)


def test_run_command_trains_on_the_data_file_and_rejects_a_missing_one(
    capsys, tmp_path, token_file
):
    path = tmp_path / "plan.toml"
    path.write_text(make_plan(GPT).dump())
    args = ["run", str(path), "--steps", "1", "--data"]
    code, out, _ = run_cli(capsys, *args, str(token_file))
    assert code == 0
    assert "loss" in out
    code, _, err = run_cli(capsys, *args, str(tmp_path / "none"))
    assert code == 2
    assert "does not exist" in err
