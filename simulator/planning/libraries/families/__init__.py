"""One module for each family of training libraries, which lists its records in `LIBRARIES`.

A suffix names a recipe or another version of a library: `megatron-recipe` is the H100 recipe of
Megatron-LM, and `torchtitan-compiled` enables `torch.compile`. Defaults were read from the
libraries' own code, in the versions of August 2026 unless the name has one.
"""
