"""The groups of test files that are selected by their subject or needs, and not by cost."""

from pathlib import Path

TESTS = Path(__file__).parents[1]


def find_files(*patterns):
    """Return the names of the test files that match some patterns, in the patterns' order."""
    names = []
    for pattern in patterns:
        paths = sorted(TESTS.glob(pattern))
        assert paths, f"no file matches tests/{pattern}"
        names += [path.name for path in paths]
    return tuple(names)


# Every test in these has the mark `extras`, and `make test` does not even import them.
EXTRAS_FILES = find_files(
    "calibration/emulation/test_*.py",
    "calibration/test_emulated_study.py",
    "capture/test_*.py",
    "exporting/test_exported_accelerate_training.py",
    "exporting/test_exported_transformers_script.py",
    "models/test_against_peft.py",
    "notebooks/test_*.py",
    "simulator/test_fresh_kernel.py",
    "test_benchmarks.py",
    "test_imported_names.py",
    "test_install.py",
    "test_jupyterlab.py",
    "torch/test_*.py",
)

# These check the whole source tree, or compare with stored files and lists. A change anywhere can
# break them, so they never rotate. They run in this order, with the cheap ones first.
GATE_FILES = find_files(
    "test_key_spelling.py",
    "exporting/test_lost_keys.py",
    "simulator/test_hybrid_lora.py",
    "calibration/test_emulated_study.py",
    "test_architecture.py",
    "test_docstrings.py",
    "test_imported_names.py",
    "test_reference_pages.py",
    "test_unit_literals.py",
    "tiers/test_*.py",
    "ledgers/test_*.py",
    "oracles/test_regression_plans.py",
    "plans/test_example_plan_output.py",
    "work/test_*.py",
    "golden/test_*.py",
    "calibration/test_published_accuracy.py",
)
# These do the same, in files whose other tests may rotate.
GATE_FUNCTIONS = {
    "test_committed_key_reference_is_up_to_date",
    "test_manual_states_the_held_out_scores",
    "test_nothing_tells_users_to_install_rehearsal_by_name",
}

MOCK_GPU_FILES = find_files("torch/test_mock_gpu_*.py")
_TORCH_RELEASE_FILES = find_files(
    "torch/test_layouts_validate.py",
    "torch/test_pipeline_streams.py",
    "torch/test_private_api.py",
)
NEWEST_RELEASE_FILES = _TORCH_RELEASE_FILES + MOCK_GPU_FILES
# The oldest releases also run the cheap cases that need no extras.
OLDEST_RELEASE_FILES = _TORCH_RELEASE_FILES + find_files(
    "calibration/test_faiss.py",
    "capture/test_*.py",
    "exporting/test_exported_accelerate_training.py",
    "exporting/test_exported_transformers_script.py",
    "simulator/test_sweeping.py",
    "test_jupyterlab.py",
    "torch/test_library_validation.py",
    "torch/test_one_rank_job.py",
)
