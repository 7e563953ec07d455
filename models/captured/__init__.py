"""Load, without torch, the PyTorch models that `simulate capture` traced to a file."""
