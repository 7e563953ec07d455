"""Capture a PyTorch module's training step without a GPU and without weights.

`recorder` runs the module on tensors that have no data (`shape_tensors`), with CUDA's kernel
choices (`cuda_rules`). `scaling` relates traces at several sizes, `patterns` finds what can be
sharded, `liveness` tracks memory, and `serialization` writes the file that
`rehearsal.models.captured` reads.
"""
