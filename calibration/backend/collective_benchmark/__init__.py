"""`[collective]` plans on torch.distributed, measured as nccl-tests does."""
