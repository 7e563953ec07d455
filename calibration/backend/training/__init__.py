"""The synchronous training loop of one rank.

Start with `trainer.py`, which receives the task of `training_task.py`. `local_model.py` builds and
shards the rank's stages, `forward_backward.py` runs their passes, and `gradient_sync.py` and
`optimizers.py` complete the step. `module_trainer.py` trains a user's own `nn.Module` instead.
"""
