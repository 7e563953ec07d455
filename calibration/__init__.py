"""Check predictions against reality: run plans, measure hardware, fit profiles and score them.

`backend/` executes a plan with PyTorch, for `simulate run` and `simulate validate`. Start there.
`simulate calibrate` fits a profile to this machine (`machine/`), to nccl-tests logs (`nccl_tests/`)
or to training runs (`from_training/`), and `simulate score` is in `scoring/`. `capture/` traces a
user's module, `one_rank/` runs an exported job on one GPU, and `mock_gpu/` runs CUDA code without a
GPU. `data_folders.py` describes the folders of data.
"""
