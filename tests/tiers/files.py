"""The groups of test files that are selected by their subject or needs, and not by cost."""

from tests.paths import TESTS_DIR


def find_files(*patterns):
    """Return the names of the test files that match some patterns, in the patterns' order."""
    names = []
    for pattern in patterns:
        paths = sorted(TESTS_DIR.glob(pattern))
        assert paths, f"no file matches tests/{pattern}"
        names += [path.name for path in paths]
    return tuple(names)


# The backend decides these things before it starts a rank, so their tests need no torch.
_TORCH_FREE_FILES = find_files(
    "calibration/backend/communication/test_gpu_transports.py",
    "calibration/backend/emulated_network/test_long_links.py",
    "calibration/backend/plan_support/test_*.py",
    "calibration/backend/shrinking/test_emulated_comparison.py",
    "calibration/backend/shrinking/test_shrinking.py",
)
_BACKEND_FILES = find_files("calibration/backend/**/test_*.py")
MOCK_GPU_FILES = find_files("calibration/mock_gpu/test_mock_gpu_*.py")
# These run torch, or start processes on an emulated network.
REAL_RUN_FILES = (
    *(name for name in _BACKEND_FILES if name not in _TORCH_FREE_FILES),
    *MOCK_GPU_FILES,
    *find_files(
        "calibration/machine/test_*.py",
        "calibration/one_rank/test_*.py",
        "gpu/test_*.py",
        "tools/test_*.py",
        "tools/studies/test_*.py",
        "simulator/memory/against_torch/test_*.py",
    ),
)

# Every test in these has the mark `extras`, and `make test` does not even import them.
EXTRAS_FILES = REAL_RUN_FILES + find_files(
    "calibration/capture/test_*.py",
    "simulator/interop/exporting/test_exported_accelerate_training.py",
    "simulator/interop/exporting/test_exported_transformers_script.py",
    "models/attention_layers/test_default_kernels.py",
    "models/fine_tuning/test_against_peft.py",
    "models/huggingface/test_newest_model_types.py",
    "notebooks/test_conclusions.py",
    "notebooks/test_fresh_kernel.py",
    "simulator/output/test_pages_in_browser.py",
    "oracles/test_pipeline_law.py",
    "programs/test_*.py",
    "source/test_doctests.py",
    "source/test_imported_names.py",
    "installation/test_install.py",
    "notebooks/test_jupyterlab.py",
)

# These check the whole source tree, or compare with stored files and lists. A change anywhere can
# break them, so they never rotate. They run in this order, with the cheap ones first.
GATE_FILES = find_files(
    "source/test_key_spelling.py",
    "simulator/interop/exporting/test_lost_keys.py",
    "simulator/lowering/test_hybrid_lora.py",
    "tools/studies/test_emulated_study.py",
    "source/test_architecture.py",
    "source/test_docstrings.py",
    "source/test_doctests.py",
    "source/test_imported_names.py",
    "programs/test_help.py",
    "manual/test_reference_pages.py",
    "source/test_unit_literals.py",
    "tiers/test_*.py",
    "ledgers/test_*.py",
    "oracles/test_regression_plans.py",
    "plans/test_example_plan_output.py",
    "work/test_*.py",
    "golden/test_*.py",
    "calibration/scoring/test_published_accuracy.py",
)
# These do the same, in files whose other tests may rotate.
GATE_FUNCTIONS = {
    "test_committed_key_reference_is_up_to_date",
    "test_nothing_tells_users_to_install_rehearsal_by_name",
}

_TORCH_RELEASE_FILES = find_files(
    "calibration/backend/test_layouts_validate.py",
    "calibration/backend/parallelism/test_pipeline_streams.py",
    "calibration/backend/test_private_api.py",
)
NEWEST_RELEASE_FILES = _TORCH_RELEASE_FILES + MOCK_GPU_FILES
# The oldest releases also run the cheap cases that need no extras.
OLDEST_RELEASE_FILES = _TORCH_RELEASE_FILES + find_files(
    "calibration/similarity_search/test_faiss.py",
    "calibration/capture/test_*.py",
    "simulator/interop/exporting/test_exported_accelerate_training.py",
    "simulator/interop/exporting/test_exported_transformers_script.py",
    "simulator/prediction/sweeping/test_sweeping.py",
    "notebooks/test_jupyterlab.py",
    "calibration/backend/library_validation/test_library_validation.py",
    "calibration/one_rank/test_one_rank_job.py",
)
